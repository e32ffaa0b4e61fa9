"""An exhaustive search of small groups of real Raft cores. docs/internals/raft-search.md says what it checks."""
