"""Operators, who use the controllers while faults happen, and the model that judges what they are told.

An *operator* is a client of the controllers. It changes the configuration, cancels and repeats such changes, grants and
withdraws tokens, and reads. A *failover* is any replacement of the controllers' leader. A churn of the controllers and
`shardkv simulate` both use these operators.

**The rule**: whatever the controllers have acknowledged, every later leader honours.

    work        `Operators`: which calls are made, and when. Begin to read here
    changes     the requests for a change, and how they are drawn
    caller      sends a call until a controller answers it, and notes which one did
    contract    what each answer promises, as the manual says
    outcomes    whether each change has had the effect, or the reason to fail, that its request allows
    model       checks that the promises of all answers are linearizable
    coverage    the methods and records that the operators leave out, each with the reason
"""
