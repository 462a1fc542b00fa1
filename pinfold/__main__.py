"""`python -m pinfold` is the command `pinfold`."""

from pinfold.cli import main

raise SystemExit(main())
