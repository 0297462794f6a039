"""What the oracle compares: a ``Change`` commits with its event, and an ``Effect`` with its handler."""

import time

from django.db import models

#: The number of orders. It is small, so that the events of one order often wait for each other.
ORDERS = 40


class Order(models.Model):
    version = models.IntegerField(default=0)


class Change(models.Model):
    message_id = models.CharField(max_length=36)
    topic = models.TextField()
    fate = models.TextField()
    account = models.IntegerField(default=0)
    aggregate = models.IntegerField(default=0)
    sequence = models.IntegerField(default=0)


class Effect(models.Model):
    """A handler's work. There is no unique constraint, because the oracle must see a duplicate."""

    consumer = models.TextField()
    message_id = models.CharField(max_length=36)
    at = models.FloatField(default=time.time)


class Call(models.Model):
    """The call of a durable task. The later steps of a chain commit with its first one."""

    task_id = models.CharField(max_length=36)
    task = models.TextField()
    fate = models.TextField()
    follows = models.CharField(max_length=36, null=True)
    aggregate = models.IntegerField(null=True)
    """The order that the call's order header names."""


class Booking(models.Model):
    """The work of a task with ``atomic=True``."""

    task_id = models.CharField(max_length=36)
    retries = models.IntegerField()


class Latest(models.Model):
    """The state of an order, as the consumer with ``drop_stale`` knows it."""

    aggregate = models.IntegerField(unique=True)
    sequence = models.IntegerField()
    went_back = models.BooleanField(default=False)
