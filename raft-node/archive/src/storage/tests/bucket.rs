//! Operations on a bucket that is slow, fails or lacks features.

use std::time::Duration;

use bytes::Bytes;
use object_store::{ObjectStoreExt, WriteMultipart};
use testkit::{
    ca::Authority,
    s3::{ConditionalPuts, Fault, S3},
};

use super::{assert_fails, open, path};
use crate::Error;

fn content(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|i| (i % 251) as u8).collect()
}

#[tokio::test]
async fn storage_check_needs_no_delete_permission_and_leaves_one_object() {
    let s3 = S3::start();
    s3.inject(|request| request.is_delete().then_some(Fault::Refuse(403)));
    let archive = open(&s3, &[]);
    for _ in 0..3 {
        archive.probe().await.unwrap();
    }
    assert_eq!(s3.keys(), ["prefix/dipper-probe"]);
    assert!(archive.directories().await.unwrap().is_empty());
}

#[tokio::test]
async fn storage_check_fails_if_conditional_puts_are_ignored_or_rejected() {
    for (behaviour, part) in [
        (ConditionalPuts::Ignored, "ignores conditional writes"),
        (ConditionalPuts::Rejected(400), "rejects conditional writes"),
        (ConditionalPuts::Rejected(501), "rejects conditional writes"),
    ] {
        let s3 = S3::start();
        s3.set_conditional_puts(behaviour);
        let result = open(&s3, &[]).probe().await;
        assert!(
            matches!(&result, Err(Error::Unsupported(text)) if text.contains(part)),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn storage_check_fails_if_every_put_is_a_conflict() {
    let s3 = S3::start();
    s3.inject(|request| (request.method == "PUT").then_some(Fault::Refuse(409)));
    assert_fails(open(&s3, &[]).probe().await, "does not exist after the write");
}

#[tokio::test]
async fn bucket_that_demands_a_checksum_works_with_the_variable_that_the_error_names() {
    let s3 = S3::start();
    s3.inject(|request| {
        let body = "<Error><Code>InvalidRequest</Code><Message>Content-MD5 OR x-amz-checksum- HTTP header is required \
                    for Put Object requests with Object Lock parameters</Message></Error>";
        let lacks_checksum = request.method == "PUT" && !request.headers.contains_key("x-amz-checksum-sha256");
        lacks_checksum.then(|| Fault::Respond(400, body.to_owned()))
    });
    assert_fails(open(&s3, &[]).probe().await, "set AWS_CHECKSUM_ALGORITHM=sha256");
    open(&s3, &[("AWS_CHECKSUM_ALGORITHM", "sha256")])
        .probe()
        .await
        .unwrap();
}

#[tokio::test]
async fn http_errors_get_few_retries_and_are_not_reported_as_unsupported_storage() {
    for (status, requests) in [(400, 1), (403, 1), (503, 4)] {
        let s3 = S3::start();
        s3.inject(move |_| Some(Fault::Refuse(status)));
        let text = assert_fails(open(&s3, &[]).probe().await, "InjectedFault");
        assert!(text.contains(&status.to_string()), "{text}");
        assert!((1..=requests).contains(&s3.requests().len()), "{text}");
    }
}

#[tokio::test]
async fn missing_object_and_missing_bucket_return_different_errors() {
    let s3 = S3::start();
    let archive = open(&s3, &[]);
    assert!(matches!(archive.read(&path("a")).await, Err(Error::Missing(_))));
    assert_eq!(archive.head(&path("a")).await, Ok(None));
    s3.inject(|_| {
        Some(Fault::Respond(
            404,
            "<Error><Code>NoSuchBucket</Code></Error>".to_owned(),
        ))
    });
    assert_fails(archive.read(&path("a")).await, "NoSuchBucket");
}

#[tokio::test]
async fn interrupted_download_resumes_where_it_stopped() {
    let s3 = S3::start();
    s3.put("prefix/a", content(60_500));
    s3.inject(|_| Some(Fault::Cut(10_000)));
    assert_eq!(open(&s3, &[]).read(&path("a")).await.unwrap(), content(60_500));
    let last = s3.requests().pop().unwrap();
    assert_eq!(last.headers["range"], "bytes=60000-60499");
}

#[tokio::test]
async fn stalled_download_resumes() {
    let s3 = S3::start();
    s3.put("prefix/a", content(2000));
    s3.inject(|request| (!request.headers.contains_key("range")).then_some(Fault::Stall(1000)));
    let archive = open(&s3, &[("AWS_READ_TIMEOUT", "1s")]);
    assert_eq!(archive.read(&path("a")).await.unwrap(), content(2000));
}

#[tokio::test]
async fn download_without_progress_fails() {
    let s3 = S3::start();
    s3.put("prefix/a", content(2000));
    s3.inject(|_| Some(Fault::Cut(0)));
    assert_fails(
        open(&s3, &[]).read(&path("a")).await,
        "cannot read a in s3://bucket/prefix",
    );
    assert!(s3.requests().len() <= 8);
}

#[tokio::test]
async fn download_does_not_mix_two_versions() {
    let s3 = S3::start();
    s3.put("prefix/a", content(2000));
    let archive = open(&s3, &[]);
    // The client may resume before this callback runs, so it must not get further until then.
    s3.inject(|request| Some(Fault::Cut(if request.headers.contains_key("range") { 0 } else { 1000 })));
    let replace = |_| {
        s3.put("prefix/a", vec![0; 2000]);
        s3.heal();
        Ok(())
    };
    assert_fails(archive.read_chunks(&path("a"), replace).await, "replaced");
}

#[tokio::test]
async fn transfers_may_take_longer_than_the_idle_timeout() {
    let s3 = S3::start();
    s3.inject(|request| match request.method.as_str() {
        "PUT" => Some(Fault::Delay(Duration::from_millis(1500))),
        "GET" => Some(Fault::Trickle(Duration::from_millis(50))),
        _ => None,
    });
    let archive = open(&s3, &[("AWS_READ_TIMEOUT", "1s")]);
    let mut upload = WriteMultipart::new(archive.store.put_multipart(&path("a")).await.unwrap());
    upload.write(&content(30 << 10));
    upload.finish().await.unwrap();
    assert_eq!(archive.read(&path("a")).await.unwrap(), content(30 << 10));
}

#[tokio::test]
async fn large_listing_is_paginated_and_objects_are_deleted_in_batches() {
    let s3 = S3::start();
    for i in 0..2500 {
        s3.put(&format!("prefix/d/{i:04}"), Vec::new());
    }
    let archive = open(&s3, &[]);
    assert_eq!(archive.directories().await.unwrap(), ["d"]);
    let listed = archive.list(&path("d"), Some(&path("d/0000"))).await.unwrap();
    let paths: Vec<_> = listed.into_iter().map(|object| object.location).collect();
    archive.remove(paths.clone()).await.unwrap();
    assert_eq!(s3.keys(), ["prefix/d/0000"]);
    assert_eq!(s3.requests().iter().filter(|request| request.is_delete()).count(), 3);
    for status in [403, 404] {
        s3.inject(move |_| Some(Fault::Refuse(status)));
        let text = assert_fails(archive.remove(paths.clone()).await, "d/0001 and 2498 more objects");
        assert!(text.len() < 1000, "{text}");
    }
}

/// Makes `s3` list `keys` whenever a listing has an offset.
fn list_after_any_offset(s3: &S3, keys: &[&str]) {
    let entry = |key| {
        format!("<Contents><Key>{key}</Key><Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>")
    };
    let entries: Vec<_> = keys.iter().map(entry).collect();
    let body = format!("<ListBucketResult>{}</ListBucketResult>", entries.concat());
    s3.inject(move |request| {
        let has_offset = request.query.contains_key("start-after");
        has_offset.then(|| Fault::Respond(200, body.clone()))
    });
}

#[tokio::test]
async fn listing_obeys_its_offset_even_if_the_server_ignores_it() {
    let s3 = S3::start();
    list_after_any_offset(&s3, &["prefix/d/1", "prefix/d/2", "prefix/d/3"]);
    let archive = open(&s3, &[]);
    archive.probe().await.unwrap();
    let listed = archive.list(&path("d"), Some(&path("d/2"))).await.unwrap();
    let paths: Vec<_> = listed.into_iter().map(|object| object.location).collect();
    assert_eq!(paths, [path("d/3")]);
}

#[tokio::test]
async fn storage_check_fails_if_a_listing_with_an_offset_is_empty() {
    let s3 = S3::start();
    list_after_any_offset(&s3, &[]);
    assert_fails(open(&s3, &[]).probe().await, "omits the later objects");
}

#[tokio::test]
async fn panic_in_the_client_becomes_an_error() {
    let s3 = S3::start();
    let archive = open(&s3, &[]);
    // The client panics if a bulk delete reports an error for a key that was not in the request.
    let body = "<DeleteResult><Error><Key>other</Key><Code>c</Code><Message>m</Message></Error></DeleteResult>";
    s3.inject(|request| request.is_delete().then(|| Fault::Respond(200, body.to_owned())));
    assert_fails(archive.remove(vec![path("a")]).await, "unexpected response");
    assert_eq!(archive.create(&path("a"), Bytes::new()).await, Ok(true));
}

#[tokio::test]
async fn ca_bundle_is_trusted_and_tls_errors_show_their_cause() {
    let directory = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| Authority::new(directory.path(), name));
    let s3 = S3::start_tls(&own.certify("s3", 1));
    let trusting = |ca: &Authority| open(&s3, &[("AWS_CA_BUNDLE", ca.file().to_str().unwrap())]);
    let text = assert_fails(trusting(&other).probe().await, "invalid peer certificate");
    assert!(text.contains("AWS_CA_BUNDLE"), "{text}");
    trusting(&own).probe().await.unwrap();
}
