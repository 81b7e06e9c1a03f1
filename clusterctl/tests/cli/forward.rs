//! `clusterctl forward`, with a server that returns what it receives.

use std::fs;
use std::io::{Read, Write, copy};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use landbridge_lab::wait_until;

use crate::{CLUSTERCTL, clusterctl, error_line};

fn forward(server: &Path, socket: &Path) -> Child {
    let server = format!("unix://{}", server.display());
    let mut command = Command::new(CLUSTERCTL);
    command
        .args(["forward", &server])
        .arg(socket)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Ends the command with a signal, and returns its errors.
fn end(mut forward: Child, signal: &str) -> String {
    let killed = Command::new("kill")
        .args([signal, &forward.id().to_string()])
        .status()
        .unwrap();
    assert!(killed.success());
    let mut errors = String::new();
    forward
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut errors)
        .unwrap();
    forward.wait().unwrap();
    errors
}

/// Sends a text through the socket, and returns the response.
fn echo(socket: &Path, text: &str) -> Option<String> {
    let mut stream = UnixStream::connect(socket).ok()?;
    stream.write_all(text.as_bytes()).ok()?;
    let mut response = vec![0; text.len()];
    stream.read_exact(&mut response).ok()?;
    String::from_utf8(response).ok()
}

#[test]
fn the_socket_of_forward_disappears_and_an_unused_one_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let [server, socket] = ["admin.sock", "hubble.sock"].map(|name| folder.path().join(name));
    let listener = UnixListener::bind(&server).unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || copy(&mut stream.try_clone().unwrap(), &mut stream));
        }
    });

    for signal in ["-KILL", "-TERM"] {
        let running = forward(&server, &socket);
        for text in ["one", "two"] {
            wait_until("a response", || {
                echo(&socket, text).is_some_and(|response| response == text)
            });
        }
        let second = forward(&server, &socket).wait_with_output().unwrap();
        assert!(error_line(second).contains("another program serves"));
        // A client that goes away is no error.
        assert_eq!(end(running, signal), "");
        assert_eq!(socket.exists(), signal == "-KILL");
    }

    fs::write(&socket, "not a socket").unwrap();
    let [server, socket] = [server, socket].map(|path| path.display().to_string());
    let refused = error_line(clusterctl(&[
        "forward",
        &format!("unix://{server}"),
        &socket,
    ]));
    assert!(
        refused.contains("hubble.sock exists: delete it"),
        "{refused}"
    );
}
