//! An in-memory S3 server on loopback, with hooks that inject faults. It does not check signatures.

mod bucket;
mod wire;

use std::{
    fs,
    io::{self, BufReader, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::Duration,
};

use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use self::{bucket::Bucket, wire::Response};
pub use self::{bucket::ConditionalPuts, wire::Request};
use crate::ca::Certified;

/// A deviation from the normal response.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Responds with this status without executing the request.
    Refuse(u16),
    /// Responds with this status and body without executing the request.
    Respond(u16, String),
    /// Executes the request, and closes the connection after this many bytes of the response body.
    Cut(usize),
    /// Executes the request, and sends nothing after this many bytes of the response body.
    Stall(usize),
    /// Executes the request, and responds after a delay.
    Delay(Duration),
    /// Executes the request, and pauses before each KiB of the response body.
    Trickle(Duration),
}

type Hook = Box<dyn FnMut(&Request) -> Option<Fault> + Send>;

#[derive(Default)]
struct State {
    bucket: Bucket,
    hook: Option<Hook>,
    requests: Vec<Request>,
    is_stopped: bool,
}

/// A server with one bucket. Dropping it stops it.
pub struct S3 {
    address: SocketAddr,
    scheme: &'static str,
    state: Arc<Mutex<State>>,
}

impl S3 {
    /// The value for `--backup-to`. Keys in the bucket start with `prefix/`.
    pub const LOCATION: &str = "s3://bucket/prefix";

    /// Starts a server without TLS.
    pub fn start() -> Self {
        Self::listen(None)
    }

    /// Starts a server with TLS.
    pub fn start_tls(certified: &Certified) -> Self {
        let chain = vec![CertificateDer::from_pem_slice(&fs::read(&certified.certificate).unwrap()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(&fs::read(&certified.key).unwrap()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap();
        let config = config.with_no_client_auth().with_single_cert(chain, key).unwrap();
        Self::listen(Some(Arc::new(config)))
    }

    fn listen(tls: Option<Arc<ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            scheme: if tls.is_some() { "https" } else { "http" },
            state: Arc::default(),
        };
        let state = Arc::clone(&server.state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if state.lock().unwrap().is_stopped {
                    return;
                }
                let (state, tls) = (Arc::clone(&state), tls.clone());
                thread::spawn(move || {
                    stream.set_nodelay(true)?;
                    // An error means that the client has gone.
                    drop(match tls {
                        Some(tls) => serve(StreamOwned::new(ServerConnection::new(tls).unwrap(), &stream), &state),
                        None => serve(&stream, &state),
                    });
                    stream.shutdown(Shutdown::Both)
                });
            }
        });
        server
    }

    /// Returns the server's URL.
    pub fn endpoint(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }

    /// Returns the environment variables that point a client at this server.
    pub fn variables(&self) -> Vec<(String, String)> {
        let endpoint = self.endpoint();
        let variables = [
            ("AWS_ENDPOINT", endpoint.as_str()),
            // This one takes precedence, so a value in the developer's environment must not be inherited.
            ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "test-key"),
            ("AWS_SECRET_ACCESS_KEY", "test-secret"),
        ];
        variables.map(|(name, value)| (name.into(), value.into())).into()
    }

    /// Calls `hook` for every later request, replacing the previous hook. It must not call this server's methods.
    pub fn inject(&self, hook: impl FnMut(&Request) -> Option<Fault> + Send + 'static) {
        self.state().hook = Some(Box::new(hook));
    }

    /// Removes the hook.
    pub fn heal(&self) {
        self.state().hook = None;
    }

    pub fn set_conditional_puts(&self, behaviour: ConditionalPuts) {
        self.state().bucket.conditional_puts = behaviour;
    }

    /// Returns all requests so far, including refused ones.
    pub fn requests(&self) -> Vec<Request> {
        self.state().requests.clone()
    }

    /// Returns the keys of all objects, sorted.
    pub fn keys(&self) -> Vec<String> {
        self.state().bucket.objects.keys().cloned().collect()
    }

    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.state().bucket.objects.get(key).map(|object| object.data.to_vec())
    }

    /// Creates or replaces an object.
    pub fn put(&self, key: &str, data: Vec<u8>) {
        self.state().bucket.store(key, data.into());
    }

    pub fn remove(&self, key: &str) {
        self.state().bucket.objects.remove(key);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.is_stopped = true;
        }
        // Wake the accepting thread.
        drop(TcpStream::connect(self.address));
    }
}

/// Serves one connection until it closes.
fn serve(stream: impl Read + Write, state: &Mutex<State>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (request, body) = Request::read(&mut stream)?;
        let mut state = state.lock().unwrap();
        if state.is_stopped {
            return Ok(());
        }
        state.requests.push(request.clone());
        let fault = state.hook.as_mut().and_then(|hook| hook(&request));
        let response = match &fault {
            Some(Fault::Refuse(status)) => Response::error(*status, "InjectedFault"),
            Some(Fault::Respond(status, body)) => Response::new(*status, body.clone()),
            _ => state.bucket.execute(&request, body),
        };
        drop(state);
        if let Some(Fault::Delay(delay)) = fault {
            thread::sleep(delay);
        }
        let out = stream.get_mut();
        out.write_all(response.head().as_bytes())?;
        let body = if request.method == "HEAD" {
            &[][..]
        } else {
            &response.body[..]
        };
        match fault {
            Some(Fault::Cut(bytes) | Fault::Stall(bytes)) if bytes < body.len() => {
                out.write_all(&body[..bytes])?;
                out.flush()?;
                if matches!(fault, Some(Fault::Stall(_))) {
                    io::copy(&mut stream, &mut io::sink())?;
                }
                return Ok(());
            }
            Some(Fault::Trickle(pause)) => {
                for chunk in body.chunks(1024) {
                    thread::sleep(pause);
                    out.write_all(chunk)?;
                }
            }
            _ => out.write_all(body)?,
        }
        out.flush()?;
    }
}
