"""What the tests reach of the main path, and which random mistakes they notice there.

    make coverage                                             prints what the tests miss, and records what each reaches
    make coverage ARGS=tests/raftlog/test_idle.py             adds these tests to the record, and reports only on them
    make mistakes ARGS="--since main"                         tries 20 mistakes in the lines that differ from main
    make mistakes ARGS="raftlog/log.py:40-90 --count 100"     tries more of them, in a folder, a file or some lines

`make coverage` takes about twice as long as `make test test-medium`. If no test notices a mistake in a line that all
tests reach, that one mistake costs as much as those two suites. `--seconds 10` or `--tests tests/raftlog` limits that.
"""
