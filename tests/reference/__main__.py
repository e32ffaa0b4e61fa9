"""`python -m tests.reference` writes the page of commands and the table of crash points anew."""

from tests.reference import commands_page, points_page

for module in (commands_page, points_page):
    module.PAGE.write_text(module.page(), encoding="utf-8")
