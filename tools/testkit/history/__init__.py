"""Is a history of operations what an object allows? `history` is the record and its file format, and `jepsen` reads the
files of Jepsen. `search` looks for an order that explains all answers, for any model. The models are in `linearizability`
(keys with versions), `models` and `transactions`. `picture` shows what is wrong."""
