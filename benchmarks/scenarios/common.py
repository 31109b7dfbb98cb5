"""The output of a scenario."""


def print_result(label: str, value: str, goal: str = "") -> None:
    print(f"{label}: {value}" + (f"    (goal: {goal})" if goal else ""), flush=True)
