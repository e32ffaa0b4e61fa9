"""What all parts of the simulator stand on."""
