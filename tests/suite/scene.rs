//! Two running clusters, and the helpers that end-to-end tests of all features share.

use landbridge_demo::Mesh;
use landbridge_demo::layer7::Client;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, RunningPod, wait_until};
use rustix::process::{Pid, Signal, kill_process};

/// Two running clusters. The tests of a feature define a fixture type, and add their own helpers
/// to the `Scene` of that type.
pub(crate) struct Scene<F> {
    /// The servers and clients of the feature. They come first so that they stop before the mesh.
    pub(crate) fixture: F,
    pub(crate) mesh: Mesh,
}

/// The result of a `clusterctl` command.
pub(crate) struct CommandOutput {
    pub(crate) code: Option<i32>,
    /// Standard output, then standard error. Repeated spaces are collapsed, so that tests do not
    /// depend on column widths.
    pub(crate) text: String,
}

/// Starts and connects the demo clusters. Returns `None` if the test has to be skipped.
pub(crate) fn start_connected_mesh(stem: &str) -> Option<Mesh> {
    met(&[Requirement::Namespaces, Requirement::Ebpf])
        .then(|| Mesh::start_connected(LabName::unique(stem).unwrap()).unwrap())
}

impl<F> Scene<F> {
    /// Returns a pod of either cluster.
    pub(crate) fn pod(&self, name: &str) -> &RunningPod {
        self.find_pod(name)
            .unwrap_or_else(|| panic!("there is no pod {name}"))
    }

    fn find_pod(&self, name: &str) -> Option<&RunningPod> {
        self.mesh
            .a
            .pod(name)
            .or_else(|_| self.mesh.b.pod(name))
            .ok()
    }

    /// Returns a pod, a node or another host of the lab.
    pub(crate) fn host(&self, name: &str) -> Host {
        match self.find_pod(name) {
            Some(pod) => pod.host().clone(),
            None => self.mesh.lab.host(name).unwrap(),
        }
    }

    pub(crate) fn shell(&self, host: &str, script: &str) -> String {
        self.host(host).shell(script).unwrap()
    }

    /// Waits until a program runs on a node, and returns its process ID.
    pub(crate) fn pid_of(&self, node: &str, program: &str) -> u32 {
        let host = self.host(node);
        wait_until(&format!("{program} on {node}"), || {
            host.find_process(program)
        })
    }

    pub(crate) fn signal(&self, node: &str, program: &str, signal: Signal) {
        let pid = Pid::from_raw(self.pid_of(node, program).cast_signed()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Returns the Prometheus metrics of a node's agent.
    pub(crate) fn metrics(&self, node: &str) -> String {
        let address = "127.0.0.1:9962".parse().unwrap();
        let mut client = Client::connect(&self.host(node), address).unwrap();
        client.ask("GET /metrics").unwrap().body
    }

    /// Runs `clusterctl`. Spaces separate the arguments, so write `GET+/` for the argument `GET /`.
    pub(crate) fn clusterctl(&self, command: &str) -> CommandOutput {
        let arguments: Vec<String> = command
            .split(' ')
            .map(|argument| argument.replace("T+/", "T /"))
            .collect();
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let output = self.mesh.clusterctl(&arguments).unwrap().output().unwrap();

        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let words: Vec<&str> = text.split(' ').filter(|word| !word.is_empty()).collect();
        CommandOutput {
            code: output.status.code(),
            text: words.join(" "),
        }
    }

    /// Runs `clusterctl` once, and asserts that it prints `text` and exits with `code`.
    #[track_caller]
    pub(crate) fn assert_exit(&self, command: &str, code: i32, text: &str) -> String {
        println!("clusterctl {command}");
        let output = self.clusterctl(command);
        assert!(
            output.code == Some(code) && output.text.contains(text),
            "{command}: expected {text:?} and exit code {code}, got {:?}:\n{}\n{}",
            output.code,
            output.text,
            self.mesh.log_tails()
        );
        output.text
    }

    /// Repeats a `clusterctl` command until it prints `text`.
    #[track_caller]
    pub(crate) fn expect(&self, command: &str, text: &str) -> String {
        self.wait_for_output(command, text, |_| true)
    }

    /// Repeats a `clusterctl` command until it prints `text` and exits with `code`.
    #[track_caller]
    pub(crate) fn expect_exit(&self, command: &str, code: i32, text: &str) -> String {
        self.wait_for_output(command, text, |actual_code| actual_code == Some(code))
    }

    #[track_caller]
    fn wait_for_output(
        &self,
        command: &str,
        text: &str,
        accepts_code: impl Fn(Option<i32>) -> bool,
    ) -> String {
        wait_until(&format!("{text:?} in the output of {command}"), || {
            let output = self.clusterctl(command);
            if accepts_code(output.code) && output.text.contains(text) {
                Ok(output.text)
            } else {
                Err(output.text)
            }
        })
    }
}
