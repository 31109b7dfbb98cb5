"""Groups the options in `dkv --help` and in the command reference by subject."""

import click

from dkv._input.variable_names import DKV_SETTINGS
from dkv_cli.entry_point import Program
from dkv_cli.node.settings import CERTIFICATE_OPTIONS

OPTIONS_BY_SECTION = {
    "Common options": (
        "name",
        "data_dir",
        "initial_cluster",
        "certs",
        "insecure",
        "listen_client_address",
        "listen_peer_address",
        "listen_all_interfaces",
        "env_file",
        "version",
        "help",
    ),
    "Cluster options": (
        "initial_cluster_state",
        "initial_cluster_token",
        "host",
        "advertise_nodes",
        "feature_level_max",
    ),
    "Logging and monitoring options": (
        "metrics_address",
        "log_level",
        "log_format",
        "slow_request_ms",
    ),
    "Storage and request limits": (
        "quota",
        "value_bytes_max",
        "txn_ops_max",
        "history_versions_max",
        "history_bytes_max",
        "long_history_bytes_max",
    ),
    "etcd API options": (
        "listen_etcd",
        "advertise_etcd",
        "etcd_cert",
        "etcd_key",
        "etcd_client_ca",
        "etcd_client_cert_auth",
        "etcd_shared_user",
        "etcd_open",
        "etcd_memory_max",
        "etcd_version",
    ),
    "Raft options": (
        "heartbeat_interval_ms",
        "election_timeout_ms",
        "log_keep_entries",
        "log_keep_bytes",
    ),
    "Certificate file options": tuple(CERTIFICATE_OPTIONS),
}


def option_sections(ctx: click.Context) -> dict[str, list[tuple[str, str]]]:
    """Return the syntax and the help text of each option of `dkv`, by heading."""
    records = {
        param.opts[0]: record
        for param in ctx.command.get_params(ctx)
        if (record := param.get_help_record(ctx))
    }
    return {
        heading: [records[f"--{name.replace('_', '-')}"] for name in names]
        for heading, names in OPTIONS_BY_SECTION.items()
    }


class NodeProgram(Program):
    """The root command of `dkv`."""

    settings = DKV_SETTINGS

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands, followed by the options by section."""
        self.format_commands(ctx, formatter)
        for heading, rows in option_sections(ctx).items():
            with formatter.section(heading):
                formatter.write_dl(rows, col_max=24)
