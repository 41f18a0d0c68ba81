"""A worker that logs in to its lock store with tokens, while the token service fails."""

from __future__ import annotations

from support.apps.worker_app import hold_in_line, open_gate, run_in_line
from support.patience import patient
from support.tasks.token_provider import OPTION, VARIABLE, accept_only
from support.waiting import DEADLINE, wait_until


def test_runs_wait_until_the_token_service_is_back(
    start_worker, private_server, history, new_label, tmp_path, monkeypatch
):
    held, other, file = new_label(), new_label(), tmp_path / "token"
    monkeypatch.setenv(VARIABLE, str(file))
    with private_server.client() as client:
        file.write_text("first-t0ken")
        accept_only("first-t0ken", client)
        url = patient(f"{private_server.url()}?{OPTION}")
        worker = start_worker(pool="prefork", concurrency=2, singleton_store_url=url)
        queue = worker.worker_queue
        results = [hold_in_line.apply_async((held,), queue=queue)]
        history.wait_for_starts(held)
        results.append(run_in_line.apply_async((held,), queue=queue))
        wait_until(lambda: "is waiting in line for" in worker.logs(), "the second run waits")

        file.unlink()
        accept_only("second-t0ken", client)
    results.append(run_in_line.apply_async((other,), queue=queue))
    wait_until(lambda: "Until it recovers" in worker.logs(), "a run finds no store")
    file.write_text("second-t0ken")
    assert results[2].get(timeout=DEADLINE) == other
    open_gate(held)

    assert [result.get(timeout=DEADLINE) for result in results[:2]] == [held, held]
    assert "support.tasks.token_provider.Tokens raised FileNotFoundError" in worker.logs()
    assert "t0ken" not in worker.logs()
    assert "Traceback" not in worker.logs()
