//! The map of `clusterctl ui`, in a real browser. The tests of the page itself are in `clusterctl/map/test`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use landbridge_demo::Map;
use landbridge_lab::requirement::{Requirement, met};

use crate::CLUSTERCTL;
use crate::journeys::Playground;

const SOURCES: [&str; 6] = [
    "build.mjs",
    "package.json",
    "package-lock.json",
    "tsconfig.json",
    "page",
    "test",
];

/// Copies the page to a folder of this test, and installs its packages there.
fn page(test: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join("map")
        .join(test);
    std::fs::create_dir_all(&folder).unwrap();
    for source in SOURCES {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("map")
            .join(source);
        let copy = Command::new("cp")
            .arg("--recursive")
            .arg(path)
            .arg(&folder)
            .status()
            .unwrap();
        assert!(copy.success(), "{source}");
    }
    run(node(
        &folder,
        "npm",
        &["ci", "--ignore-scripts", "--no-audit", "--no-fund"],
    ));
    run(node(&folder, "node", &["build.mjs", "build"]));
    folder
}

fn node(folder: &Path, program: &str, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(args).current_dir(folder);
    command
}

fn run(mut command: Command) {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
}

mod full {
    use super::*;

    #[test]
    fn the_page_works_with_made_up_data() {
        if met(&[Requirement::Browser]) {
            let page = page("made-up");
            run(node(&page, "node", &["node_modules/typescript/bin/tsc"]));
            run(node(&page, "node", &["test/run.mjs", "pure", "page"]));
        }
    }

    #[test]
    fn the_map_shows_the_demo_in_a_browser() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Browser,
        ]) {
            return;
        }
        let user = Playground::new();
        user.up();
        let (code, text) = user.run(&["connect", "a", "b"]);
        assert_eq!(code, 0, "{text}");
        let map = Map::open(user.command(&[])).unwrap();

        let address = map
            .link()
            .strip_prefix("http://")
            .unwrap()
            .split('/')
            .next()
            .unwrap();
        let request = |path: &str| {
            let mut stream = TcpStream::connect(address).unwrap();
            write!(
                stream,
                "GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n"
            )
            .unwrap();
            let mut response = Vec::new();
            stream.read_to_end(&mut response).unwrap();
            String::from_utf8_lossy(&response).into_owned()
        };
        assert!(request("/").contains("content-security-policy: default-src 'none'"));
        for data in ["/events", "/flows", "/why?from=a/shop/web-1&to=shop/cart"] {
            assert!(
                request(data).starts_with("HTTP/1.1 401"),
                "{data} needs the token"
            );
        }

        let mut test = node(&page("demo"), "node", &["test/run.mjs", "demo"]);
        // The test cuts links of this user's lab.
        test.envs(
            user.command(&[])
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        test.env("CLUSTERCTL", CLUSTERCTL)
            .env("LANDBRIDGE_MAP", map.link());
        run(test);
    }
}
