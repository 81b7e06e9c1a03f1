//! Derives the environment variable of a flag from the flag's name.

use clap::Arg;

/// Lets the environment set a flag. With the prefix `LANDBRIDGE_AGENT`, `--tunnel-port` gets the
/// variable `LANDBRIDGE_AGENT_TUNNEL_PORT`. A flag that names its own variable keeps that variable.
pub fn with_environment_variable(prefix: &str, flag: Arg) -> Arg {
    match flag.get_long() {
        Some(name) if flag.get_env().is_none() => {
            let variable = variable_name(prefix, name);
            // Leak the name, because clap needs a static string. Flags are only parsed once.
            flag.env(&*variable.leak())
        }
        _ => flag,
    }
}

pub(crate) fn variable_name(prefix: &str, flag: &str) -> String {
    format!("{prefix}_{}", flag.to_uppercase().replace('-', "_"))
}
