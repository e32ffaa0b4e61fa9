"""What several tools share: exit codes, HTML pages, worker processes, Trio's scheduler, names of faults, network cuts,
and the progress line of long tests."""
