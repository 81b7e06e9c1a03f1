//! The program behind `clusterctl demo` and `cargo xtask lab`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Err(error) = landbridge_demo::Demo::from_command_line().run() else {
        return ExitCode::SUCCESS;
    };
    landbridge_output::print_error(&error);
    ExitCode::FAILURE
}
