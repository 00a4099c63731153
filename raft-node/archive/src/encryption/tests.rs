//! Tests of encryption, decryption and key parsing.

use std::{fs, path::PathBuf};

use super::*;

fn pattern(length: usize) -> Vec<u8> {
    (0..=250).cycle().take(length).collect()
}

fn identities(pair: &KeyPair) -> Identities {
    Identities::parse(&pair.identity_file()).unwrap()
}

fn private_key(pair: &KeyPair) -> String {
    pair.identity_file().lines().last().unwrap().to_owned()
}

#[test]
fn data_round_trips_at_chunk_boundaries() {
    let (recipients, identities) = generate();
    for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
        let plaintext = pattern(length);
        assert!(identities.decrypt(&recipients.encrypt(&plaintext)).unwrap() == plaintext);

        let (mut encryptor, mut file) = (recipients.encryptor(), Vec::new());
        for piece in plaintext.chunks(10_000) {
            file.extend(encryptor.update(piece));
        }
        assert!(file.len() + CHUNK_BYTES >= length, "at most one chunk is held back");
        file.extend(encryptor.finish());
        let (mut decrypted, mut read) = (Vec::new(), 0);
        identities
            .decrypt_stream(&file[..], &mut decrypted, |bytes| read += bytes)
            .unwrap();
        assert!(decrypted == plaintext, "{length}");
        assert_eq!(read, file.len());
    }
}

#[test]
fn each_recipient_can_decrypt_and_no_other_key() {
    for kind in [KeyKind::X25519, KeyKind::PostQuantum] {
        let pairs: Vec<_> = (0..20).map(|_| KeyPair::generate(kind)).collect();
        let list: Vec<_> = pairs.iter().map(KeyPair::public_key).collect();
        let file = Recipients::parse(&list.join(",")).unwrap().encrypt(b"data");
        for pair in &pairs[..3] {
            assert_eq!(identities(pair).decrypt(&file).unwrap(), "data");
        }
        for wrong in [Identities::default(), identities(&KeyPair::generate(kind))] {
            let error = wrong.decrypt(&file).unwrap_err();
            assert!(
                matches!(&error, Error::Key(text) if text.contains("--identity FILE")),
                "{error}"
            );
        }
    }
}

#[test]
fn decryption_reports_truncated_or_modified_files_as_corrupt() {
    let (recipients, identities) = generate();
    let file = recipients.encrypt(&pattern(2 * CHUNK_BYTES)).to_vec();
    let sealed_chunk = CHUNK_BYTES + 16;
    let header = file.len() - 2 * sealed_chunk;
    let mut damaged = vec![
        [&file[..], b"x"].concat(),
        [magic::MAGIC, &vec![b'\n'; 1 << 20]].concat(),
    ];
    for length in (0..=header).chain([file.len() - sealed_chunk, file.len() - 1]) {
        damaged.push(file[..length].to_vec());
    }
    // The magic, the header's MAC, the nonce, and both chunks.
    for offset in [0, header - 30, header - 1, header, file.len() - 1] {
        let mut flipped = file.clone();
        flipped[offset] ^= 1;
        damaged.push(flipped);
    }
    for (case, file) in damaged.iter().enumerate() {
        let result = identities.decrypt(file).map(|plaintext| plaintext.len());
        assert!(matches!(result, Err(Error::Corrupt(_))), "case {case}: {result:?}");
    }
}

#[test]
fn io_failures_are_not_reported_as_damage() {
    struct Disconnected;
    impl Read for Disconnected {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
    let (recipients, identities) = generate();
    let file = recipients.encrypt(&pattern(3 * CHUNK_BYTES));
    for length in [10, 2 * CHUNK_BYTES] {
        let result = identities.decrypt_stream(file[..length].chain(Disconnected), &mut io::sink(), |_| {});
        assert!(matches!(result, Err(Error::Storage(_))), "{result:?}");
    }
    let mut too_short = std::io::Cursor::new([0_u8; 10]);
    let result = identities.decrypt_stream(&file[..], &mut too_short, |_| {});
    assert!(matches!(result, Err(Error::Storage(_))), "{result:?}");
}

#[test]
fn fingerprint_depends_only_on_the_set_of_keys() {
    let [a, b] = [(); 2].map(|()| KeyPair::generate(KeyKind::X25519).public_key().to_owned());
    let fingerprint = |text: &str| Recipients::parse(text).unwrap().fingerprint();
    assert_eq!(
        fingerprint(&format!("{a},{b}")),
        fingerprint(&format!("{b}, {a}, {b},"))
    );
    assert_ne!(fingerprint(&format!("{a},{b}")), fingerprint(&a));
    assert_ne!(fingerprint(&a), fingerprint(&b));
}

#[test]
fn invalid_recipient_keys_are_rejected_without_leaking_a_private_key_in_the_error() {
    let pair = KeyPair::generate(KeyKind::X25519);
    let (public, private) = (pair.public_key(), private_key(&pair));
    let post_quantum = KeyPair::generate(KeyKind::PostQuantum);
    let many = [(); 21].map(|()| KeyPair::generate(KeyKind::X25519).public_key().to_owned());
    let zeros = format!("age1{}5cu47z", "q".repeat(52));
    for (text, expected) in [
        (" # nothing\n".to_owned(), "no public key"),
        (format!("{public},{private}"), "found a private key"),
        (private.to_lowercase(), "found a private key"),
        (post_quantum.identity_file(), "found a private key"),
        (private[4..].to_owned(), "key 1 is not"),
        (format!("{public},{}", &public[..50]), "key 2 is not"),
        (zeros, "key 1 is not"),
        (format!("{public},{}", post_quantum.public_key()), "cannot be mixed"),
        (many.join(","), "at most 20"),
    ] {
        let error = Recipients::parse(&text).unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert!(!error.to_uppercase().contains(&private[20..40]), "{error}");
    }
}

#[test]
fn key_files_load_despite_bom_crlf_utf16_or_comments() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("age-secret-key-1.txt");
    let pair = KeyPair::generate(KeyKind::X25519);
    let recipients = Recipients::parse(pair.public_key()).unwrap();
    let variants = |key: &str| {
        let windows = format!("\u{feff}# Zoë's key, 2026\r\n\r\n{key} \t\r\n\r\n");
        [
            key.as_bytes().to_vec(),
            format!("\u{feff}{key}\n").into_bytes(),
            format!("  {key} # in the safe\n").into_bytes(),
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.into_bytes(),
        ]
    };
    for contents in variants(pair.public_key()) {
        fs::write(&path, contents).unwrap();
        assert_eq!(Recipients::load(&path).unwrap(), recipients);
    }
    let with_stderr = format!("Public key: {}\n{}", pair.public_key(), pair.identity_file());
    for contents in variants(&private_key(&pair))
        .into_iter()
        .chain([with_stderr.into_bytes()])
    {
        fs::write(&path, contents).unwrap();
        let identities = Identities::load(std::slice::from_ref(&path)).unwrap();
        assert_eq!(identities.decrypt(&recipients.encrypt(b"data")).unwrap(), "data");
    }
}

#[test]
fn invalid_identity_file_error_gives_the_cause_without_leaking_the_private_key() {
    let directory = tempfile::tempdir().unwrap();
    let pair = KeyPair::generate(KeyKind::X25519);
    let private = private_key(&pair);
    let file = |name: &str, contents: &[u8]| {
        let path = directory.path().join(name);
        fs::write(&path, contents).unwrap();
        path
    };
    for (path, expected) in [
        (directory.path().join("absent"), "cannot read"),
        (PathBuf::from(&private), "found a private key"),
        (file("empty", b"# nothing\n"), "holds no key"),
        (file("public", pair.public_key().as_bytes()), "a public key in line 1"),
        (
            file("cut", format!("\n{}", &private[..60]).as_bytes()),
            "no valid key in line 2",
        ),
        (file("encrypted", &generate().0.encrypt(b"data")), "is itself encrypted"),
        (file("large", &vec![b'#'; 2 << 20]), "exceeds 1 MiB"),
    ] {
        let error = Identities::load(&[path]).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(&private[20..40]), "{error}");
    }
    assert!(!format!("{pair:?} {:?}", identities(&pair)).contains(&private[20..40]));
}
