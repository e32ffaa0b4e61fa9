"""Small network programs get the same verdict from a sweep as from real faults on loopback."""
