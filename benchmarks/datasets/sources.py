"""The source, licence and digests of each data set."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import Struct

from benchmarks.datasets import convert

GITHUB: Final = "https://github.com"
DEFAULT_DIRECTORY: Final = Path(__file__).parents[2] / "out" / "traces"


class File(Struct, frozen=True):
    """A file that the benchmarks read.

    Attributes:
        name: It is stored gzipped if this ends with ``.gz``.
        sha256: Of the uncompressed content that the published figures were measured with.
        convert: Takes the content of each of `sources`, and returns that of the file.
        sources: URL paths on GitHub. Each names a commit.
    """

    name: str
    sha256: str
    convert: Callable[..., str]
    sources: tuple[str, ...]


class DataSet(Struct, frozen=True):
    """The files of the directory `name`. `credit` gives their authors and licence."""

    name: str
    credit: str
    files: tuple[File, ...]


def _raw(repository: str, commit: str, path: str) -> str:
    return f"{repository}/raw/{commit}/{path}"


def _grid(commit: str, name: str) -> str:
    return _raw("HewlettPackard/dc-rl", commit, f"data/CarbonIntensity/{name}_NG_&_avgCI.csv")


def _openb_list(name: str, commit: str, sha256: str) -> File:
    source = _raw("alibaba/clusterdata", commit, f"cluster-trace-gpu-v2023/csv/openb_{name}.csv")
    return File(f"openb_{name}.csv", sha256, bytes.decode, (source,))


_CLOUDSIM: Final = "Cloudslab/cloudsim/archive/476ceef2.tar.gz"
"""A day has a file for each of about 1,000 VMs, so one archive is cheaper than the files."""
_PLANETLAB_DAYS: Final = {
    "20110303": "fe9cd2479cb7807a9eb98b03d3e25265192a4e183c2ea7eebab950c9320ff7d4",
    "20110306": "d345bef52924b5c255f9fbf91cbb63decb5eee7c729fd8f54227fd548084d114",
    "20110309": "1e6ec37bfeaf7bc136817f9d6c918c83d02a8a5e679659dba5c49908010023b7",
    "20110325": "c52849469ea06cb58b8112b1dc9ef49795e33f2a1dcae943fff2712ec2299479",
}
_OPENB_LISTS: Final = {
    "node_list_gpu_node": (
        "50a91c7c74abe3b658188dc78ac1dd302970d40c",
        "2beca64b4d3dfa342036a34b56a495c6cef9225db836c81f541282cb1df320b5",
    ),
    "pod_list_default": (
        "50a91c7c74abe3b658188dc78ac1dd302970d40c",
        "1ee7ed79c27a3b0861cda8ddba86a004c6aba904caafa329a76ae93ca63834a8",
    ),
    "pod_list_cpu050": (
        "0c9677bb156ded9c63ca40d9aa54cd31d3e75061",
        "747f43247bffc2b0bb081d7f61f0705ca8d390dafc0b647e642c92f3baf3ba1e",
    ),
    "pod_list_gpushare40": (
        "0c9677bb156ded9c63ca40d9aa54cd31d3e75061",
        "d83ce79a4eb6987524bedbb0c65e41aed3a36bf6c1b78b86234c3687a07e1d40",
    ),
    "pod_list_gpuspec33": (
        "b937928cf81f0edb6fe33634d01f2069a8d6ab17",
        "eca4f746db1e5b25864ad021b55ece3943e101a3ebd4574d09dcb95c46117652",
    ),
    "pod_list_multigpu20": (
        "b937928cf81f0edb6fe33634d01f2069a8d6ab17",
        "d9ec6f6c74fb980cc0b81239470c6353fceea077ea9abd610003b604c7cc2b01",
    ),
}

DATA_SETS: Final = (
    DataSet(
        "nyc_taxi",
        "NYC taxi passengers, from the Numenta Anomaly Benchmark. MIT licence.",
        (
            File(
                "nyc_taxi.csv.gz",
                "24c2f5d4236b05ef7f6e669d6532e0a9d8a92d132c9889dfe64210d362bc566c",
                convert.nyc_taxi,
                (_raw("numenta/NAB", "ea702d75cc2258d9d7dd35ca8e5e2539d71f3140", "data/realKnownCause/nyc_taxi.csv"),),
            ),
        ),
    ),
    DataSet(
        "azure_cpu",
        "Microsoft's Azure 2019 VM trace, CC BY 4.0. Summed in DataCenter-Traces-Datasets, which states no licence.",
        (
            File(
                "cpu_days_1_21.csv.gz",
                "c45ca54b47658f915ffda37898beabbf2d09ef2c948625274159648fe172d6a3",
                convert.azure_cpu,
                (
                    _raw(
                        "alejandrofdez-us/DataCenter-Traces-Datasets",
                        "900a4fe97570914e9da6a2b83f9fadf151632dce",
                        "azure_v2/vm_cpu_readings_month_aggregated_cpu_mem.csv",
                    ),
                ),
            ),
        ),
    ),
    DataSet(
        "azure_llm",
        "Microsoft's Azure LLM inference trace (Patel et al., Splitwise). CC BY 4.0.",
        (
            File(
                "conv.csv.gz",
                "33e91b33e21a8728b630873cfb8db5a6cbbd96032799be7eb21a2341976c0528",
                convert.azure_llm,
                (
                    _raw(
                        "Azure/AzurePublicDataset",
                        "790921015d50dd6aae7f7e47f39ba0e235ad6b08",
                        "data/AzureLLMInferenceTrace_conv.csv",
                    ),
                ),
            ),
        ),
    ),
    DataSet(
        "planetlab",
        "CPU use of PlanetLab VMs, from CloudSim (Beloglazov and Buyya). Apache-2.0.",
        tuple(
            File(f"{day}.csv.gz", sha256, partial(convert.planetlab, day), (_CLOUDSIM,))
            for day, sha256 in _PLANETLAB_DAYS.items()
        ),
    ),
    DataSet(
        "swf_nasa",
        "NASA iPSC/860 log, by Bill Nitzberg. Dror Feitelson's Parallel Workloads Archive: free for research.",
        (
            File(
                "nasa_ipsc_days_1_61.csv.gz",
                "1d271d5d6bc8960b774a8f2a2d260bde1c0bfe084698a7cf3ebb3efe59e7b0fd",
                convert.swf_nasa,
                (
                    _raw(
                        "cloudsimplus/cloudsimplus-examples",
                        "4394086",
                        "src/main/resources/workload/swf/NASA-iPSC-1993-3.1-cln.swf.gz",
                    ),
                ),
            ),
        ),
    ),
    DataSet(
        "swf_kth",
        "KTH SP2 log, by Lars Malinowsky. Dror Feitelson's Parallel Workloads Archive: free for research.",
        (
            File(
                "kth_sp2_jobs_1_10000.csv.gz",
                "e1ec7edc943f74ad20244554faeec7c32fd5d71882e4293a9d38000c2c939ea6",
                convert.swf_kth,
                (
                    _raw(
                        "jad-darrous/predictsim",
                        "839d38da499cc7bf0b90425d6392d59ccf583791",
                        "experiments/data/KTH-SP2/swf_unfiltered/log.swf",
                    ),
                ),
            ),
        ),
    ),
    DataSet(
        "grid_carbon",
        "Carbon intensity of US grids in 2022 (US EIA), from Hewlett Packard's dc-rl. MIT licence.",
        (
            File(
                "us_2022_hourly.csv.gz",
                "2845e4cc9ffbdeda9d383996ec30e9117b8fe5ec6e6e0e01a65ea781d0075881",
                convert.grid_carbon,
                (
                    _grid("6f66e82952a61272623105e464c70d3d6c534066", "CA"),
                    _grid("6f66e82952a61272623105e464c70d3d6c534066", "TX"),
                    _grid("105697102844359ca8ce8f845a78f66c63e410f2", "PJM"),
                    _grid("105697102844359ca8ce8f845a78f66c63e410f2", "BPAT"),
                ),
            ),
        ),
    ),
    DataSet(
        "region_latency",
        "Round trips between Google Cloud regions, from Vitor Enes's fantoch. MIT or Apache-2.0.",
        (
            File(
                "gcp_rtt.csv",
                "2385e75c5f23b1fda350855959238dd2e2189cdd5fe7ce025bcb9a84011a1346",
                convert.region_latency,
                tuple(
                    _raw("vitorenesduarte/fantoch", "aea6e324", f"latency_gcp/{name}.dat") for name in convert.REGIONS
                ),
            ),
        ),
    ),
    DataSet(
        "openb",
        "Alibaba's cluster-trace-gpu-v2023 (Weng et al., USENIX ATC 2023). Published for research.",
        tuple(_openb_list(name, *pinned) for name, pinned in _OPENB_LISTS.items()),
    ),
)
