"""`python -m tests.reference` writes docs/commands.md anew. `make format` runs it."""

from tests.reference.commands_page import PAGE, page

PAGE.write_text(page(), encoding="utf-8")
