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


class Latest(models.Model):
    """The state of an order, as the consumer with ``drop_stale`` knows it."""

    aggregate = models.IntegerField(unique=True)
    sequence = models.IntegerField()
    went_back = models.BooleanField(default=False)
