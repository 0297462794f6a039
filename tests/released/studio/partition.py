"""The transport of belt.py, whose queue keeps the order of each aggregate as a broker's partition does."""

from dataclasses import replace

from django_outbox.transports.queues import ConsumedQueue

from studio.belt import Belt, BeltSource


class Ordered(ConsumedQueue):
    is_ordered = True


class Partition(Belt):
    def create_source(self, *, queues, prefetch):
        return PartitionSource()


class PartitionSource(BeltSource):
    queues = {"parcels": Ordered("parcels")}

    def fetch(self, limit, timeout):
        return [replace(each, redelivered=b"crashes" in each.body) for each in super().fetch(limit, timeout)]
