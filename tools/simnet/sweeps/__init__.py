"""A crash at each point of a test, with each disk state that it can leave. The caller makes a world for each run.

sweep  chooses the runs, and groups their failures
play   one run: counts the points of `files.moments`, and cuts the power at the chosen ones
"""
