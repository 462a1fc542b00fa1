"""What the cache needs from the operating system and the interpreter, below all other I/O."""
