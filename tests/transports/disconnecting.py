"""A remote command that makes a prefork worker lose its broker at a bad moment. Give it to ``--include``."""

from multiprocessing.connection import wait

from celery.worker.control import control_command

from tests.transports.observed_app import file_of


@control_command()
def disconnect_during_report(state, task_id):
    """Let the held call end, and give the event loop one iteration to read the pool's report."""

    def skip_iteration():
        ticks.remove(skip_iteration)
        ticks.add(disconnect)

    def disconnect():
        ticks.remove(disconnect)
        raise ConnectionResetError

    file_of(task_id, "hold").unlink()
    wait(list(state.consumer.pool._pool._fileno_to_outq))
    ticks = state.consumer.hub.on_tick
    ticks.add(skip_iteration)
