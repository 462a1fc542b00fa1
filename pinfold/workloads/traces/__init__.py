"""Request traces: `reader` reads them from files and logs, and `generator` creates them."""
