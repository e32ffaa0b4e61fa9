"""The scenarios of the labs, by name, in the simulated world; `python -m tests.scenarios` plays them.

Histories must be linearizable, and no peer may fail unexpectedly or need to repair its disk.
`python -m tests.scenarios.planted` plants bugs that the scenarios must find.

Each test was compared with a description of the original. These are all the differences:

* **All tests.** A commit takes time, and the network always has a delay. Peers compact their log when it reaches a
  size, not at every tenth command. The size of a snapshot is the size of its rows.
* **Lab 2.** TestMemPutManyClientsReliable has 4,000 clients instead of 100,000, with the same limit for each client.
  The lock is the labs' own, made of gets and puts in the test, not `kv.lock`.
* **TestConcurrentStarts3B** starts its five commands one after another, not from five threads.
* **TestSpeed4B and 4C** limit the number of messages for a put, because slow code takes no virtual time. The labs allow
  33 ms for a put in real time. `shardkv bench kv --clients 1 --operations put` measures that with real processes; add
  `--values 40000` for 4C, whose peers then compact their logs all the time.
* **Partitions in 4B and 4C** last 2 s while clients write, twice as long as in the labs.
* **Lab 5.** A join or a leave is one call of our controller. In the labs it is three. If a test has many clients, half
  of them have a session. TestJoinLeave5B checks for 0.5 s that the join waits for the dead group; the original does not
  wait.
* **partitionCtrler** (TestRecoverCtrler5B, TestPartitionRecovery...) cuts off the old controller while it is carrying
  out a change. In the labs this may also happen between two changes.
* **TestConcurrentReliable5C** and **TestAcquireLockConcurrentUnreliable5C** also check that each configuration was made
  by one controller.
* **The challenges** of earlier years use today's clients. In TestChallenge2Partial the old group of the shards dies
  too.
* **5D** has one original test, TestRaftPeerDown5D. The others are our own.

With three seeds each, these tests passed although a bug of `tests.mutants` was planted (commit `a3cf71c`):
`vote-for-a-shorter-log` in TestBackup3B, `hard-state-not-saved` in TestPersist13C and TestPersist23C,
`suffix-not-removed` in TestPersist23C, `next-posted-blindly` in TestAcquireLockConcurrentUnreliable5C,
`frozen-shard-serves-gets` in TestManyConcurrentClerkReliable5A, and `numbers-ignored` in
TestPartitionRecoveryReliableNoClerk5C. We do not know whether the original tests find them.
"""
