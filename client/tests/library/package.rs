//! Runs `cargo package` on this crate, unpacks the result, and builds a program against it outside the workspace.
//!
//! Nothing is uploaded. Cargo runs offline, so the program uses the workspace's dependency versions.

use std::{fs, path::Path, process::Command};

use testkit::{Cluster, Kind, process::stdout};

const PROGRAM: &str = r#"
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), dipper_client::Error> {
    let endpoint = std::env::args().nth(1).expect("an endpoint");
    let client = dipper_client::Client::builder().endpoints([endpoint]).connect().await?;
    let mut watcher = client.watch("k").await?;
    client.put("k", "v").await?;
    let batch = watcher.next().await.expect("a watch never ends")?;
    println!("{:?}", batch.events[0].kv.as_ref().expect("a put event has a key-value pair").value);
    Ok(())
}
"#;

/// Returns the program's manifest. It copies the workspace's dev profile to reuse the compiled build dependencies. Most
/// other dependencies have fewer features than in the workspace, so they are compiled again, without optimization.
fn manifest(workspace: &str) -> String {
    let (_, rest) = workspace
        .split_once("\n[profile.dev]\n")
        .expect("Cargo.toml has a dev profile");
    let profile = rest.split_once("\n[").map_or(rest, |(table, _)| table);
    let profile = profile.replace("opt-level = 1", "opt-level = 0");
    let version = env!("CARGO_PKG_VERSION");
    format!(
        r#"
        [package]
        name = "program"
        edition = "2024"

        [workspace]

        [dependencies]
        dipper-client = {{ path = "../dipper-client-{version}" }}
        tokio = {{ version = "1", features = ["macros", "rt", "signal", "time"] }}

        [patch.crates-io]
        dipper-proto = {{ path = "../dipper-proto-{version}" }}

        [profile.dev]
        package."*".codegen-units = 1
        {profile}"#
    )
}

#[test]
#[ignore = "make test-compat: runs cargo package, and needs etcd"]
fn packaged_crate_builds_and_runs() {
    let temporary = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let target = temporary.parent().unwrap();
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let cargo = |directory: &Path, arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO"));
        command.current_dir(directory).args(arguments);
        stdout(command.args(["--offline", "--target-dir"]).arg(target))
    };
    // Skip cargo's verification step, which recompiles everything. Building the program below is a stronger check.
    let packages = ["-p", "dipper-proto", "-p", "dipper-client"];
    cargo(
        checkout,
        &[&["package", "--allow-dirty", "--no-verify"], &packages[..]].concat(),
    );

    // Use the same path on every run, so that build artifacts do not accumulate.
    let outside = temporary.join("package");
    let program = outside.join("program");
    fs::create_dir_all(program.join("src")).unwrap();
    for package in ["dipper-proto", "dipper-client"] {
        let file = format!("{package}-{}.crate", env!("CARGO_PKG_VERSION"));
        // Extract with current mtimes. Packaged files carry old mtimes, which would make cargo reuse a stale build.
        let mut unpack = Command::new("tar");
        stdout(
            unpack
                .arg("xzmf")
                .arg(target.join("package").join(file))
                .current_dir(&outside),
        );
    }
    let workspace = fs::read_to_string(checkout.join("Cargo.toml")).unwrap();
    fs::write(program.join("Cargo.toml"), manifest(&workspace)).unwrap();
    fs::write(program.join("src/main.rs"), PROGRAM).unwrap();
    // The front page's example must build with the dependencies that the page names.
    let example = format!("dipper-client-{}/examples/service.rs", env!("CARGO_PKG_VERSION"));
    fs::create_dir_all(program.join("src/bin")).unwrap();
    fs::copy(outside.join(example), program.join("src/bin/front_page.rs")).unwrap();
    fs::copy(checkout.join("Cargo.lock"), program.join("Cargo.lock")).unwrap();
    cargo(&program, &["build"]);
    fs::remove_dir_all(outside).unwrap();

    let cluster = Cluster::start(Kind::etcd(), 1, &[]);
    let printed = stdout(Command::new(target.join("debug/program")).arg(cluster.address(0)));
    assert_eq!(printed, "b\"v\"\n");
}

#[test]
#[ignore = "make test-compat: runs cargo tree"]
fn aws_lc_is_only_a_default() {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--offline", "--package=dipper-client", "--edges=no-dev"]);
    assert!(stdout(&mut tree).contains("aws-lc"));
    assert!(!stdout(tree.arg("--no-default-features")).contains("aws-lc"));
}
