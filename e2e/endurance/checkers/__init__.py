"""One checker for each promise.

`check(team)` runs whenever the application has recovered from its steps.
"""
