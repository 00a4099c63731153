//! Signs and verifies JSON Web Tokens, with the methods that etcd supports and keys in the formats that OpenSSL writes.
//! Claims and expiry are handled in `tokens`.

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, ParsedPublicKey, RsaEncoding,
        RsaKeyPair, VerificationAlgorithm,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use x509_parser::pem::Pem;

macro_rules! sign_methods {
    ($($name:ident)*) => {
        /// A signing algorithm, named as in a token's header.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum SignMethod {
            $(#[doc = stringify!($name)] $name,)*
        }

        impl SignMethod {
            /// All supported methods.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the name used in `--auth-token` and in a token's header.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

sign_methods! { HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA }

/// The cryptographic primitives of a signing method.
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl SignMethod {
    fn scheme(self) -> Scheme {
        use aws_lc_rs::signature as s;
        match self {
            Self::HS256 => Scheme::Hmac(hmac::HMAC_SHA256),
            Self::HS384 => Scheme::Hmac(hmac::HMAC_SHA384),
            Self::HS512 => Scheme::Hmac(hmac::HMAC_SHA512),
            Self::RS256 => Scheme::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            Self::RS384 => Scheme::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            Self::RS512 => Scheme::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            Self::PS256 => Scheme::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            Self::PS384 => Scheme::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            Self::PS512 => Scheme::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            Self::ES256 => Scheme::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED),
            Self::ES384 => Scheme::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED),
            Self::ES512 => Scheme::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED),
            Self::EdDSA => Scheme::Ed25519,
        }
    }
}

/// The signing and verification keys of one method.
pub struct Keys {
    method: SignMethod,
    private: Option<Private>,
    /// The public key. `None` for HMAC, which has only a secret key.
    public: Option<ParsedPublicKey>,
}

enum Private {
    Hmac(Box<hmac::Key>),
    Rsa(RsaKeyPair, &'static dyn RsaEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl Keys {
    /// Creates an HS256 key, which both signs and verifies.
    pub fn of_secret(secret: &[u8]) -> Self {
        Self {
            method: SignMethod::HS256,
            private: Some(Private::Hmac(Box::new(hmac::Key::new(hmac::HMAC_SHA256, secret)))),
            public: None,
        }
    }

    /// Parses the contents of the key files. Without a private key, tokens can be verified but not issued.
    pub fn read(method: SignMethod, public: Option<&[u8]>, private: Option<&[u8]>) -> Result<Self, String> {
        let scheme = method.scheme();
        let pair = private.map(|file| Private::read(&scheme, file)).transpose();
        let private = pair.map_err(|why| format!("priv-key is not a valid key for the sign-method: {why}"))?;
        let public = match (&scheme, public, &private) {
            (Scheme::Hmac(_), _, Some(_)) => None,
            (Scheme::Hmac(_), _, None) | (_, None, None) => return Err("a key is missing".to_owned()),
            (_, Some(file), _) => Some(public_key(&scheme, &public_der(file)?)?),
            (_, None, Some(private)) => Some(public_key(&scheme, private.public_half())?),
        };
        let keys = Self {
            method,
            private,
            public,
        };
        keys.check_pair().map(|()| keys)
    }

    /// Checks that the public key matches the private key. With a mismatched pair, every login would fail without an
    /// explanation.
    fn check_pair(&self) -> Result<(), String> {
        if self.private.is_none() {
            return Ok(());
        }
        let token = self
            .sign(&json!({}))
            .ok_or("priv-key cannot sign with this sign-method")?;
        let checked = self.claims(token.as_bytes());
        checked
            .map(drop)
            .ok_or_else(|| "public and private keys don't match".to_owned())
    }

    /// Returns whether there is a private key.
    pub fn can_sign(&self) -> bool {
        self.private.is_some()
    }

    /// Returns a signed token with `claims`.
    pub fn sign(&self, claims: &Value) -> Option<String> {
        let header = json!({"alg": self.method.name(), "typ": "JWT"});
        let part = |json: &Value| URL_SAFE_NO_PAD.encode(json.to_string());
        let text = format!("{}.{}", part(&header), part(claims));
        let signature = self.private.as_ref()?.sign(text.as_bytes())?;
        Some(format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }

    /// Returns a token's claims if its signature is valid.
    pub fn claims(&self, token: &[u8]) -> Option<Value> {
        let (text, signature) = std::str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        match (&self.public, &self.private) {
            (Some(key), _) => key.verify_sig(text.as_bytes(), &signature),
            (None, Some(Private::Hmac(key))) => hmac::verify(key, text.as_bytes(), &signature),
            (None, _) => return None,
        }
        .ok()?;
        // Parse only signed text, because a JSON tree can take 100 times its size. The header never selects the method:
        // otherwise an attacker could forge an HMAC token with the public key as the secret.
        let read = |part: &str| serde_json::from_slice::<Value>(&URL_SAFE_NO_PAD.decode(part).ok()?).ok();
        if read(header)?.get("alg")?.as_str()? != self.method.name() {
            return None;
        }
        read(claims)
    }
}

impl Private {
    fn read(scheme: &Scheme, file: &[u8]) -> Result<Self, String> {
        if let Scheme::Hmac(algorithm) = scheme {
            if file.is_empty() {
                return Err("the file is empty".to_owned());
            }
            return Ok(Self::Hmac(Box::new(hmac::Key::new(*algorithm, file))));
        }
        let der = key_block(file)?.contents;
        let read = match scheme {
            Scheme::Rsa(encoding, _) => {
                let pair = RsaKeyPair::from_der(&der).or_else(|_| RsaKeyPair::from_pkcs8(&der));
                pair.map(|pair| Self::Rsa(pair, *encoding))
            }
            Scheme::Ecdsa(algorithm, _) => EcdsaKeyPair::from_private_key_der(algorithm, &der).map(Self::Ecdsa),
            _ => Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map(Self::Ed25519),
        };
        read.map_err(|why| why.to_string())
    }

    fn public_half(&self) -> &[u8] {
        match self {
            Self::Hmac(_) => &[],
            Self::Rsa(pair, _) => pair.public_key().as_ref(),
            Self::Ecdsa(pair) => pair.public_key().as_ref(),
            Self::Ed25519(pair) => pair.public_key().as_ref(),
        }
    }

    fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self {
            Self::Hmac(key) => hmac::sign(key, text).as_ref().to_vec(),
            Self::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, text, &mut signature).ok()?;
                signature
            }
            Self::Ecdsa(pair) => pair.sign(&random, text).ok()?.as_ref().to_vec(),
            Self::Ed25519(pair) => pair.try_sign(text).ok()?.as_ref().to_vec(),
        })
    }
}

fn public_key(scheme: &Scheme, der: &[u8]) -> Result<ParsedPublicKey, String> {
    let algorithm: &'static dyn VerificationAlgorithm = match scheme {
        Scheme::Rsa(_, algorithm) | Scheme::Ecdsa(_, algorithm) => *algorithm,
        _ => &signature::ED25519,
    };
    let read = ParsedPublicKey::new(algorithm, der);
    read.map_err(|why| format!("pub-key is not a valid key for the sign-method: {why}"))
}

/// Extracts the DER public key from a PEM `file` that contains a public key or a certificate.
fn public_der(file: &[u8]) -> Result<Vec<u8>, String> {
    let wrong = |why: String| format!("pub-key is not a valid key for the sign-method: {why}");
    let block = key_block(file).map_err(wrong)?;
    if block.label != "CERTIFICATE" {
        return Ok(block.contents);
    }
    let certificate = block.parse_x509().map_err(|why| wrong(why.to_string()))?;
    Ok(certificate.public_key().raw.to_vec())
}

/// Returns the first PEM block other than `EC PARAMETERS`, which `openssl ecparam -genkey` writes before the key.
fn key_block(file: &[u8]) -> Result<Pem, String> {
    for block in Pem::iter_from_buffer(file) {
        let block = block.map_err(|why| why.to_string())?;
        if block.label != "EC PARAMETERS" {
            return Ok(block);
        }
    }
    Err("the file has no PEM block".to_owned())
}
