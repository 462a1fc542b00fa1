"""Runs the `pinfold` command for `python -m pinfold`."""

from pinfold.cli import main

raise SystemExit(main())
