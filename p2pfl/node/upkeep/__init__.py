"""Notifications to a standing peer's operator, and the retention of old jobs. Read `maintenance.py` first.

A *notice* is a notification, and its *target* is an Apprise URL or the operator's own command. A *look* is one poll
for news. *Leftovers* are the removable files of an ended job; they are *marked* a day before automatic removal.
"""
