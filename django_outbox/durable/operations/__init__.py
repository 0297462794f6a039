"""What operators can see of Celery's stored calls, and what they are told before they repeat one.

``status`` adds the problems of durable tasks to the dashboard. ``kind`` answers the core's questions about a
call, with the help of ``reading``, ``chords`` and ``replayed_steps``. ``apps.py`` registers both.

Stored calls are shown even if Celery is no longer installed, so importing these modules does not import it.
"""
