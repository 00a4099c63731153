//! The reader of etcd's WAL. The input is tried as a segment, and as a list of records, each of which is a type and
//! data, and gets a valid checksum.

use host::data_dir::read_restored;
use prost::encoding::{bytes, int64, uint32};

use super::{input::parts, memory::Limit};

/// The reader has buffers for one record and for the zeros at the end.
const LIMIT: Limit = Limit {
    fixed_bytes: 192 << 10,
    factor: 256,
};

pub fn run(input: &[u8]) {
    let (mut segment, mut crc) = (Vec::new(), 0);
    for (kind, data) in parts(input).into_iter().filter_map(<[u8]>::split_first) {
        crc = crc32c::crc32c_append(crc, data);
        let mut record = Vec::new();
        int64::encode(1, &i64::from(*kind), &mut record);
        uint32::encode(2, &crc, &mut record);
        bytes::encode(3, &data.to_vec(), &mut record);
        let padding = record.len().next_multiple_of(8) - record.len();
        segment.extend((record.len() as u64 | (0x80 | padding as u64) << 56).to_le_bytes());
        segment.extend(record);
        segment.resize(segment.len() + padding, 0);
    }
    for segment in [input, &segment] {
        let Ok(cluster) = LIMIT.peak(segment, || read_restored(segment)) else {
            continue;
        };
        let members = &cluster.members;
        assert_eq!(members.iter().filter(|member| member.name == cluster.name).count(), 1);
        assert!(members.is_sorted_by(|one, next| one.id < next.id));
        assert!(members.iter().all(|member| member.id.0 != 0 && !member.peer_urls.is_empty()));
        let appended = [segment, &[0; 8], &[1]].concat();
        assert!(read_restored(&*appended).is_err(), "a later write is overlooked");
    }
}
