"""Checks the settings that pinfold calls neutral against the engines' source."""
