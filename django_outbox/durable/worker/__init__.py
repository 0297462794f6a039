"""Offer, receive, claim, run and settle the stored calls of durable tasks.

::

    the main process  opens the envelope, and gives the call to Celery                  reception.py
    the pool          claims the row, runs Celery's tracer, and stores one outcome      executing.py, attempt.py
    the keeper        sends the envelopes of calls that had to wait, or were lost       offering.py, recovery.py

All of this joins the worker in main_process.py.

A limited or ordered call may instead be taken from its row. Read taking.py first, and then tickets.py and line.py.
"""
