"""Parse Corosync's configuration map (cmap)."""


def parse_cmap(output: str) -> dict[str, str]:
    """Parse corosync-cmapctl's output, which has lines such as `quorum.two_node (u8) = 1`, into values by key."""
    lines = (line.partition(" = ") for line in output.splitlines())
    return {key_and_type.partition(" ")[0]: value.strip() for key_and_type, equals, value in lines if equals}
