"""What several tools share: exit codes, HTML pages, worker processes, and the names of faults and network cuts."""
