"""The bounded join of services and endpoints, against the plain one."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from scheduler.model.networking.backends import PortIndex, fair_limit, subset
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, Service, ServicePort
from scheduler.model.types import PortMapping

PROTOCOLS = st.sampled_from(["TCP", "UDP"])
MAPPINGS = st.builds(PortMapping, st.sampled_from(["", "a"]), PROTOCOLS, st.integers(1, 2), st.integers(1, 9))
ENDPOINTS = st.builds(
    Endpoint,
    st.sampled_from(["n/x.0", "n/x.1", "n/y.0", "n/z.0"]),
    st.integers(1, 2),
    *[st.just("")] * 3,
    st.lists(MAPPINGS, max_size=3).map(tuple),
    *[st.booleans()] * 3,
)


@given(st.lists(ENDPOINTS), PROTOCOLS, st.sampled_from([None, 2, "a"]), st.booleans())
def test_index_lookups_match_catalog_lookups(endpoints, protocol, target, publish_not_ready):
    port = ServicePort(port=1, target_port=target, protocol=protocol)
    catalog = Catalog()
    catalog.merge(CatalogUpdate(0, 1, endpoints=tuple(endpoints)))
    index = PortIndex(catalog.of_job)
    for allocation in (1, None, 0):  # they share one index, and must not get each other's endpoints
        service = Service("n", "s", "", (port,), ("n/x", "n/y"), publish_not_ready, allocation)
        backends = subset(index.backends(service, port), 1000, "")
        assert backends == catalog.backends(service, port)
        assert all(allocation in (None, int(endpoint.allocation[-1])) for endpoint, _ in backends)


@given(st.lists(st.integers(0, 20), max_size=6), st.integers(0, 60), st.text(max_size=2))
def test_limit_is_the_largest_that_fits_and_a_subset_has_no_repeats(sizes, budget, seed):
    limit = fair_limit(sizes, budget)
    assert sum(min(size, limit) for size in sizes) <= budget
    assert sum(sizes) <= budget or sum(min(size, limit + 1) for size in sizes) > budget
    chosen = subset([[(number, n) for n in range(size)] for number, size in enumerate(sizes)], budget, seed)
    assert len(set(chosen)) == len(chosen) == min(budget, sum(sizes))
