"""The tests, in folders that mirror the source; nothing imports them."""
