//! The CNI plugin.

use std::process::ExitCode;

use landbridge_daemon::name_service;

fn main() -> ExitCode {
    name_service::use_built_in_sources();

    landbridge_agent::cni::main()
}
