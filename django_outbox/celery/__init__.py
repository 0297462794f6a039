"""All that knows Celery: a project's task calls, events as task messages, tasks as consumers, receiving inside a worker."""
