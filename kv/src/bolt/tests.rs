//! Tests that random buckets round-trip and that corrupt files cause neither a panic nor a hang.

use std::{collections::BTreeMap, fs, path::Path};

use proptest::{collection::btree_map, prelude::*, sample::select};

use super::{Content, PAGE_BYTES, Reader, Writer};

const NAMES: [&str; 3] = ["a", "b", "c"];

type Buckets = Vec<BTreeMap<Vec<u8>, Vec<u8>>>;

fn write(path: &Path, buckets: &Buckets) {
    let contents: Vec<Content> = buckets
        .iter()
        .map(|rows| {
            let mut content = Content::default();
            for (key, value) in rows {
                content.add(key.len(), value.len());
            }
            content
        })
        .collect();
    let mut bytes = Vec::new();
    let mut writer = Writer::new(&mut bytes, &contents).expect("writing to a Vec succeeds");
    for (name, rows) in NAMES.into_iter().zip(buckets) {
        let mut bucket = writer.bucket(name);
        for (key, value) in rows {
            bucket.put(key, value).expect("writing to a Vec succeeds");
        }
        bucket.end().expect("writing to a Vec succeeds");
    }
    writer.finish().expect("writing to a Vec succeeds");
    assert_eq!(bytes.len() as u64, Writer::<Vec<u8>>::file_bytes(&contents));
    fs::write(path, bytes).expect("the write succeeds");
}

/// Reads all records of all buckets.
fn read(path: &Path) -> Result<Buckets, String> {
    let bytes = fs::metadata(path).expect("the file exists").len();
    let text = |error: crate::engine::FileError| error.to_string();
    let reader = Reader::open(path, bytes).map_err(text)?;
    let names = reader.buckets().map(|name| name.to_vec()).collect::<Vec<_>>();
    names
        .iter()
        .map(|name| {
            let rows = reader.rows(name);
            rows.map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())).map_err(text))
                .collect()
        })
        .collect()
}

fn bucket() -> impl Strategy<Value = BTreeMap<Vec<u8>, Vec<u8>>> {
    let value = prop_oneof![
        20 => 0..100_usize,
        2 => 0..10_000_usize,
        1 => 0..200_000_usize,
    ];
    let value = value.prop_map(|length| (0..length).map(|at| (at % 251) as u8).collect());
    let key = prop_oneof![20 => 1..20_usize, 1 => 1..40_000_usize];
    let key = (key, any::<u32>()).prop_map(|(length, salt)| {
        let mut key = salt.to_le_bytes().to_vec();
        key.resize(length.max(4), b'k');
        key
    });
    select(vec![0, 1, 10, 3000]).prop_flat_map(move |rows| btree_map(key.clone(), value.clone(), rows))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn written_buckets_are_read_back_unchanged(buckets in proptest::collection::vec(bucket(), 3)) {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("db");
        write(&path, &buckets);
        prop_assert_eq!(read(&path), Ok(buckets));
    }
}

/// The 3,000 records of the property test above are too few for several levels of branch pages, so this test uses more.
#[test]
fn tree_with_several_branch_levels_round_trips() {
    let long = |number: u32| [&number.to_be_bytes()[..], &vec![b'k'; 30_000]].concat();
    let buckets = vec![
        (0..300_000_u32)
            .map(|number| (number.to_be_bytes().to_vec(), vec![0; 300]))
            .collect(),
        BTreeMap::new(),
        (0..2_000).map(|number| (long(number), vec![1; 40_000])).collect(),
    ];
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("db");
    write(&path, &buckets);
    assert!(read(&path) == Ok(buckets));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4000, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn corrupt_files_never_panic_the_reader(
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        end in any::<prop::sample::Index>(),
        is_cut in prop::bool::weighted(0.1),
    ) {
        thread_local! {
            static WHOLE: Vec<u8> = {
                let directory = tempfile::tempdir().expect("a directory");
                let path = directory.path().join("db");
                let rows = |rows: u32| (0..rows).map(|row| (row.to_be_bytes().to_vec(), vec![0; 40])).collect();
                write(&path, &vec![rows(3000), rows(0), rows(3)]);
                fs::read(path).expect("the file exists")
            };
        }
        let mut bytes = WHOLE.with(Clone::clone);
        for (at, byte) in changes {
            // Corrupt the start of a page, which holds the structure. The rest is mostly values.
            let page = at.index(bytes.len() / PAGE_BYTES) * PAGE_BYTES;
            bytes[page + usize::from(byte) % 96] ^= byte.max(1);
        }
        if is_cut {
            bytes.truncate(end.index(bytes.len()));
        }
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("db");
        fs::write(&path, bytes).expect("the write succeeds");
        if let Err(error) = read(&path) {
            prop_assert!(error.contains("db: "), "{error}");
        }
    }
}
