//! `clusterctl demo lab`, `exec`, `link` and others: commands for a lab that stays until it is removed.

mod capture;
mod clean;
mod create;
mod down;
mod exec;
mod hosts;
mod link;
mod list;
mod relay;

use std::env;
use std::ffi::OsString;

use anyhow::{Context as _, bail};
use clap::Args;
use landbridge_lab::{Host, Lab, LabName};

use crate::playground::pods;

pub(crate) use self::capture::CaptureArgs;
pub(crate) use self::clean::Clean;
pub(crate) use self::create::Create;
pub(crate) use self::down::Down;
pub(crate) use self::exec::Exec;
pub(crate) use self::hosts::Hosts;
pub(crate) use self::link::LinkArgs;
pub(crate) use self::list::List;
pub(crate) use self::relay::Relay;

/// The environment variable with the name of the lab.
pub(crate) const LAB_VARIABLE: &str = "CLUSTERCTL_LAB";
pub(crate) const DEFAULT_LAB: &str = "demo";

/// The flag that selects a lab.
#[derive(Args)]
pub(crate) struct LabChoice {
    /// Name of the lab. For `clusterctl connect` and others, set `CLUSTERCTL_LAB` to it
    #[arg(long, env = LAB_VARIABLE, default_value = DEFAULT_LAB, value_name = "NAME")]
    pub(crate) lab: LabName,
}

impl LabChoice {
    fn open(&self) -> anyhow::Result<Lab> {
        Ok(Lab::open(&self.lab, relay_command()?)?)
    }

    /// Finds a host by its name, or by that of its pod, such as `a/web-1`.
    pub(crate) fn host(&self, name: &str) -> anyhow::Result<Host> {
        let lab = self.open()?;
        let pods = pods(lab.data());
        match pods.get(name) {
            Some(pod) => Ok(lab.host(&pod.host)?),
            None if name.contains('/') => {
                let known = pods.into_keys().collect::<Vec<_>>().join(", ");
                bail!("there is no pod {name:?}, only: {known}")
            }
            None => Ok(lab.host(name)?),
        }
    }
}

/// The command that runs the relay of a link: this program itself.
pub(crate) fn relay_command() -> anyhow::Result<Vec<OsString>> {
    let program = env::current_exe().context("cannot find this program's own file")?;
    Ok([program.as_os_str(), "relay".as_ref()]
        .map(OsString::from)
        .to_vec())
}
