"""Sweeps, which rerun a test with a fault at each of its points: a crash, a broken connection, a cancellation, a kill
or a pause. The caller creates a new world for each run.

sweep          chooses the runs, and groups their failures
sweep_run      one run: counts the points, and causes a fault at the chosen ones
cancellable    the calls that a test marks, whose steps are points
packets        the points on the network, and their faults
retry_limit    keeps the retries during a pause from making a run slow
file_points    the kills at file calls
thread_points  the pauses of a thread that syncs
"""
