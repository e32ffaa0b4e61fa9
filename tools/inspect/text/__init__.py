"""The parsing and formatting of text that users type or read. Both the process that reads a disk and the one that
prints use these modules.

time_parser         parses the times that users give
formatting          formats times, numbers, positions and bytes
fixed_phrases       has the phrases in query results that must never change
controller_records  describes the controllers' records
full_journals       says how far trimmed journals reach back
log_table           lays entries out as a table for a terminal
"""
