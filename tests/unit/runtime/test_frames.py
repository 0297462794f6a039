from django_outbox.foundation.logs import forget_frames


def test_the_error_that_a_caller_is_handling_keeps_its_traceback():
    def connect():
        try:
            raise ConnectionRefusedError
        except OSError as error:
            raise RuntimeError from error

    def delay():
        try:
            connect()
        except RuntimeError as error:
            forget_frames(error)
            return error.__traceback__, error.__cause__.__traceback__

    try:
        raise KeyError
    except KeyError as error:
        forgotten, kept = delay(), error.__traceback__
    assert forgotten == (None, None)
    assert kept is not None
