"""Text that people type or read. Both processes use these modules.

time_parser         parses the times that users give
formatting          formats times, numbers, positions and bytes
fixed_phrases       has the words in answers that must never change
controller_records  puts the controllers' records into words
log_table           lays entries out as a table for a terminal
"""
