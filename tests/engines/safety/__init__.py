"""Cases in which a wrong hit would change the output, in whole engines of every adapter."""
