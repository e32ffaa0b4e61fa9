"""Helpers that several test files use, one module for each subject. No file imports a `test_*` file."""
