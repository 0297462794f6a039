"""The supervisor reads the board while a worker process writes to it."""

from math import inf

import pytest

from django_outbox.runtime.board import Board


@pytest.mark.parametrize("reads_before", range(4))
def test_a_handler_that_is_replaced_between_two_reads_is_never_shown_wrongly(reads_before):
    board, reads = Board(1), iter(range(100))
    board.add(1, 100.0, 200.0)
    shared = board.values

    class Changing:
        def __getitem__(self, place):
            if (step := next(reads) - reads_before) in (0, 1):
                board.values = shared
                board.add(1, 150.0, inf) if step else board.remove(1)
                board.values = self
            return shared[place]

    board.values = Changing()
    assert board.handlers() in ([], [(100.0, 200.0)], [(150.0, inf)])
