"""Shows the results as tables in Markdown."""

import statistics
from dataclasses import dataclass

WORK_TITLES = {
    "put": "put",
    "get": "get",
    "mixed": "half gets, half puts",
    "scan": "scan of 100 keys",
    "call": "call",
    "transfer": "transfer between two users",
    "cart": "call that changes 2 KB of JSON",
    "cold-get": "cold data: get",
    "cold-cart": "cold data: call that changes 2 KB of JSON",
    "SET": "one node: SET",
    "ZADD": "one node: ZADD of random members",
    "node-cart": "one node: call that changes 2 KB of JSON",
    "sql-update": "update, by `Sql.Execute`",
    "orm-update": "update, by libSQL's protocol",
}
OWN_COLUMNS = ["Cirrus, 1 shard", "ratio", "Cirrus, 8 shards", "ratio"]


@dataclass(frozen=True)
class Case:
    """What is measured once in each round."""

    system: str
    work: str
    clients: int


def table(head, rows):
    return "\n".join("| " + " | ".join(row) + " |" for row in [head, ["---"] * len(head), *rows])


def duration(micros):
    if micros < 1000:
        return f"{micros:.0f} µs"
    decimals = 1 if micros < 10_000 else 0
    return f"{micros / 1000:,.{decimals}f} ms"


def median(rounds, field):
    return statistics.median(getattr(result, field) for result in rounds)


def rate_cell(rounds):
    if not rounds:
        return ""
    errors = sum(result.errors for result in rounds)
    failed = f", {errors} errors" if errors else ""
    return f"{median(rounds, 'rate'):,.0f} ({duration(median(rounds, 'p50_us'))}{failed})"


def time_cell(rounds):
    return duration(median(rounds, "servers_us")) if rounds else ""


def divide(dividend_rounds, divisor_rounds, field="rate"):
    """Divides within each round, since the machine's speed changes from one round to the next."""
    pairs = zip(dividend_rounds, divisor_rounds, strict=True)
    return [getattr(dividend, field) / getattr(divisor, field) for dividend, divisor in pairs]


def ratio_cell(dividend_rounds, divisor_rounds, field="rate"):
    if not dividend_rounds or not divisor_rounds:
        return ""
    ratios = divide(dividend_rounds, divisor_rounds, field)
    return f"**{statistics.median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})"


@dataclass
class Comparison:
    """One kind of work, with the rounds of a peer, and those of Cirrus with one shard and with eight."""

    work: str
    peer: str
    peers_rounds: list
    own_rounds: list[list]


def compare(results, rivals, clients):
    """Pairs the results up. `rivals` maps each peer to the names of Cirrus with one shard and with eight."""
    comparisons = []
    for work in WORK_TITLES:
        for peer, own_systems in rivals.items():
            if Case(peer, work, clients) in results:
                own_rounds = [results.get(Case(system, work, clients), []) for system in own_systems]
                comparisons.append(Comparison(work, peer, results[Case(peer, work, clients)], own_rounds))
    return comparisons


def clients_title(clients):
    return "1 client" if clients == 1 else f"{clients} clients"


def summary(results, titles, rivals, clients):
    """Shows only the median ratios of the rates."""
    rows = []
    for comparison in compare(results, rivals, clients):
        row = [WORK_TITLES[comparison.work], titles[comparison.peer]]
        for rounds in comparison.own_rounds:
            row.append(f"{statistics.median(divide(rounds, comparison.peers_rounds)):.2f}" if rounds else "")
        rows.append(row)
    return table([clients_title(clients), "peer", "one shard (the default)", "eight shards"], rows) if rows else None


def rates(results, titles, rivals, clients):
    """Compares the rates that the clients get."""
    rows = []
    for comparison in compare(results, rivals, clients):
        row = [WORK_TITLES[comparison.work], titles[comparison.peer], rate_cell(comparison.peers_rounds)]
        for rounds in comparison.own_rounds:
            row += [rate_cell(rounds), ratio_cell(rounds, comparison.peers_rounds)]
        rows.append(row)
    return table([clients_title(clients), "peer", "a second (p50)", *OWN_COLUMNS], rows) if rows else None


def servers_times(results, titles, rivals, clients):
    """Compares the servers' processor time for a request, which leaves the load generators out. Here too, a ratio above 1 is a win."""
    rows = []
    for comparison in compare(results, rivals, clients):
        row = [WORK_TITLES[comparison.work], titles[comparison.peer], time_cell(comparison.peers_rounds)]
        for rounds in comparison.own_rounds:
            row += [time_cell(rounds), ratio_cell(comparison.peers_rounds, rounds, "servers_us")]
        rows.append(row)
    return table([clients_title(clients), "peer", "servers' time for a request", *OWN_COLUMNS], rows) if rows else None


def orm(results, titles):
    """Compares libSQL's protocol with `Sql.Execute`."""
    rows = []
    for case, orm_rounds in results.items():
        if case.work == "orm-update":
            execute_rounds = results[Case(case.system, "sql-update", case.clients)]
            cells = [rate_cell(execute_rounds), rate_cell(orm_rounds), ratio_cell(orm_rounds, execute_rounds)]
            rows.append([titles[case.system], str(case.clients), *cells])
    return table(["updates of one database", "clients", "`Sql.Execute`", "libSQL's protocol", "ratio"], rows) if rows else None


def details(results, titles):
    """Shows each rate's range, and how the processors were shared between the servers and the load generator."""
    works = list(WORK_TITLES)
    rows = []
    for case in sorted(results, key=lambda case: (-case.clients, works.index(case.work))):
        rounds = results[case]
        all_rates = [result.rate for result in rounds]
        rows.append([
            WORK_TITLES[case.work],
            str(case.clients),
            titles[case.system],
            f"{median(rounds, 'rate'):,.0f} ({min(all_rates):,.0f} to {max(all_rates):,.0f})",
            duration(median(rounds, "p99_us")),
            time_cell(rounds),
            duration(median(rounds, "generator_us")),
            str(sum(result.errors for result in rounds)),
        ])
    return table(["work", "clients", "system", "a second (range)", "p99", "servers' time", "generator's time", "errors"], rows)
