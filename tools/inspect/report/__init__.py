"""The rendering of verdicts and timelines, as terminal text and as HTML pages.

For a terminal:

    verdict_text    formats a verdict as text, which the page uses too
    finding_blocks  joins the findings that share their cause and advice
    timeline_text   lists the events
    stats_text      lays out `inspect log --stats`

For a browser:

    verdict_page    builds the whole page. Start reading here
    timeline_page   draws the peers over time, the logs and the owners of shards
    incident_cards  lists the incidents, failures and changes beside the chart
    crash_table     lists the crashes and recoveries
    log_excerpt     chooses and reads the entries that the page lists
    log_browser     packs the entries for the script in `log_browser.js`
    redaction       hides the tokens in a page
    shiviz          writes the events with vector clocks, for the viewer ShiViz
"""
