"""`shardkv load`: `decoding`, `reader` and `csv_rows` parse the input, `duplicates` checks a whole file, and `writer`
stores its rows."""
