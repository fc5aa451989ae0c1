from benches import steps


def test_the_breadth_benchmark_times_every_command_and_route():
    assert not steps.untimed(), "add a step to tests/benches/steps.py"


def test_a_new_operation_is_missed(monkeypatch, tmp_path):
    table = tmp_path / "operations.rs"
    table.write_text(steps.TABLE.read_text() + 'row("Content/Polish", Push, NoPlan, &["polish_tag"], &["tag polish"])')
    monkeypatch.setattr(steps, "TABLE", table)
    assert steps.untimed() == {"polish_tag", "tag polish"}
