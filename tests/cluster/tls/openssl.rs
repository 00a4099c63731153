//! Creates certificates with the `openssl` commands that common TLS guides recommend.

use std::{fs, path::PathBuf, process::Command};

use proto::tls::certificates;
use rustls::pki_types::CertificateDer;
use x509_parser::parse_x509_certificate;

/// Arguments for an unencrypted P-256 key.
const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";

/// A directory with `NAME.key` and `NAME.crt` for each certificate.
pub struct Openssl(tempfile::TempDir);

impl Openssl {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Runs `openssl` with these arguments.
    pub fn run(&self, arguments: &str) -> String {
        let mut command = Command::new("openssl");
        command.current_dir(self.0.path()).args(arguments.split_whitespace());
        let output = command
            .output()
            .expect("openssl is not installed: `scripts/setup test` installs it");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "openssl {arguments}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Creates a self-signed certificate with `openssl req -x509`, passing the extra arguments `more`. By default, the
    /// certificate is a CA.
    pub fn sign_itself(&self, name: &str, more: &str) {
        self.run(&format!(
            "req -x509 {NEW_KEY} -keyout {name}.key -out {name}.crt -subj /CN={name} -days 2 {more}"
        ));
    }

    /// Creates the certificate `name`, signed by `by` (or self-signed if both are equal). If `extensions` is empty, the
    /// certificate is X.509 v1.
    pub fn sign(&self, name: &str, by: &str, extensions: &str) {
        let files = format!("-in {name}.csr -out {name}.crt -days 2");
        let by = match by {
            by if by == name => format!("-signkey {name}.key"),
            by => format!("-CA {by}.crt -CAkey {by}.key -CAcreateserial"),
        };
        self.run(&format!(
            "req {NEW_KEY} -keyout {name}.key -out {name}.csr -subj /CN={name}"
        ));
        if extensions.is_empty() {
            self.run(&format!("x509 -req {files} {by}"));
            let chain = self.chain(&[name]);
            let version = parse_x509_certificate(&chain[0]).unwrap().1.version();
            assert_eq!(
                version.0, 0,
                "these tests need X.509 v1 certificates, which openssl 3.2 and later no longer create"
            );
        } else {
            fs::write(self.file("extensions"), extensions).unwrap();
            self.run(&format!("x509 -req {files} {by} -extfile extensions"));
        }
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Reads the named certificates, in order.
    pub fn chain(&self, names: &[&str]) -> Vec<CertificateDer<'static>> {
        let read = |name: &&str| certificates(&fs::read(self.file(&format!("{name}.crt"))).unwrap()).unwrap();
        names.iter().flat_map(read).collect()
    }

    /// Concatenates the certificates `names` into the file `<name>.crt`.
    pub fn join(&self, name: &str, names: &[&str]) {
        let texts = names
            .iter()
            .map(|name| fs::read_to_string(self.file(&format!("{name}.crt"))).unwrap());
        fs::write(self.file(&format!("{name}.crt")), texts.collect::<String>()).unwrap();
    }
}
