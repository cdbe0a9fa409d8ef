"""Keeps old module paths importable, so that pickles from earlier releases still load."""
