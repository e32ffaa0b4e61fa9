"""The reference pages: the program that writes docs/reference/commands.md, and the tests that keep all of them true."""
