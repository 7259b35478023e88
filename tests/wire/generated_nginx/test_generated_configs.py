"""A sample of the seeds. `make -f tools/Makefile nginx-import` runs many more."""

import pytest

from wire.generated_nginx.lab import open_lab
from wire.generated_nginx.search import compare_seed, shrink
from wire.generated_nginx.verdicts import OPENED

pytestmark = pytest.mark.needs("nginx")


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with open_lab(tmp_path_factory.mktemp("lab")) as opened:
        yield opened


@pytest.mark.parametrize("seed", range(15))
def test_an_import_opens_no_request(lab, seed):
    for finding in compare_seed(lab, seed):
        if finding.verdict.kind == OPENED:
            pytest.fail(shrink(lab, finding).describe(), pytrace=False)
