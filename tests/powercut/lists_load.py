"""The program that is recorded for `lists`: `python -m tests.powercut.lists_load DIRECTORY MARKS SEED [PLANTED]`.

A bug must be planted before `tests.powercut.lists` imports the product.
"""

import sys
from pathlib import Path

if __name__ == "__main__":
    if sys.argv[4:]:
        from tests.mutants.planting import plant
        from tests.powercut.planted import PLANTED

        plant(PLANTED[sys.argv[4]])
    from tests.powercut.lists import main

    main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3]))
