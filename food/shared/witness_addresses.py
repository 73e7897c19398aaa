"""The last addresses of the witness's host, which the guardian saves for an outage of DNS.

Stored format: the last addresses of the witness's host name, `DATA_DIR.witness-addresses`.
"""

from food.shared.net.addresses import is_numeric_address
from food.shared.parameter_files import read_json


def saved_addresses_path(data_dir: str) -> str:
    return f"{data_dir.rstrip('/')}.witness-addresses"


def read_saved_addresses(path: str, host: str) -> list[str]:
    listed = read_json(path).get(host)
    return [one for one in listed if type(one) is str and is_numeric_address(one)] if type(listed) is list else []
