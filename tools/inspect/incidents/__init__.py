"""The search for *incidents*: notable events, such as outages, that a report lists first even if the disks are intact.

collect           collects the incidents that the verdict's reading shows
journal_index     indexes the journals of a group by term and by run
commit_gaps       finds the times in which a group could commit nothing
outages           describes the long ones, with their peers and causes
correlated_stops  finds orderly shutdowns, and peers that crashed together
crash_causes      describes why peers' processes have ended
unusual_writes    lists the runs of deletes and loads that destroyed many keys
"""
