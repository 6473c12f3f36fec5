"""Which replica of a DistributedDataParallel differs from the others."""

from collections.abc import Sequence

from coxless.savepoints.vitals import Finding, HostOf, Kind, Replica, named


def find(replicas: Sequence[Replica], step: int, host_of: HostOf) -> Finding | None:
    """The ranks whose parameters are not those of most others. If there is a tie, all are suspects."""
    exempt = {each.model for each in replicas if not each.digest}
    models: dict[tuple[str, str], dict[str, list[int]]] = {}
    for each in sorted(replicas):
        if each.model not in exempt:
            models.setdefault((each.model, each.device), {}).setdefault(each.digest, []).append(each.rank)
    for holders in models.values():
        most, *others = sorted(holders.values(), key=len, reverse=True)
        if not others:
            continue
        odd = sorted(rank for ranks in others for rank in ranks)
        text = f"the replicas of a DistributedDataParallel differ at step {step}: the parameters of "
        text += f"{named(odd, host_of)} are not those of "
        if len(most) > len(others[0]):
            return Finding(Kind.DRIFT, tuple(odd), f"{text}the other {len(most)} ranks", step)
        text += f"{named(most, host_of)}, and no majority says which are right"
        return Finding(Kind.DRIFT, (*odd, *most), text, step)
    return None
