"""What several tools share: exit codes, HTML pages, worker processes, Trio's scheduler, names of faults, network cuts,
the progress line of long tests, plurals and lists in sentences, and which code is the user's."""
