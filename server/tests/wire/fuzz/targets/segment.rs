//! Fuzzes the reader of the archive's segments, and the tables that their marks carry.
//!
//! The first part of an input is the segment's head, and each further one is a message. The last
//! part follows the messages without a length.

use std::sync::Arc;

use ballast_api::ballast::v1::{Chunk, Mark, SegmentStart, TableChanges, TableRow};
use ballast_api::mvccpb::{Event, KeyValue};
use ballast_archive::bucket::Bucket;
use ballast_archive::keys::Keys;
use ballast_archive::layout::{Name, Position, SegmentName, Writer};
use ballast_archive::segment::{Segment, SegmentWriter, Tip};
use ballast_archive::sha256::Sha256;
use ballast_archive::tables::{self, Tables};
use ballast_archive::{Error, clock};
use bytes::{Buf as _, Bytes};
use object_store::memory::InMemory;
use prost::Message as _;

use super::{RUNTIME, SEPARATOR, Target, parts};

pub(super) const TARGET: Target = Target {
    name: "segment",
    seeds,
    check,
};

const HEAD_BYTES: usize = 10;
const HASH_BYTES: usize = 32;
const WRITER: Writer = Writer(1);
/// Every seed ends here. Near the greatest revision, a small mutation reaches an overflow.
const END: Position = Position {
    revision: i64::MAX - 1,
    index: 2,
};
const END_MS: i64 = 1000;

fn timeline() -> Name {
    Name {
        time: clock::at(0),
        writer: WRITER,
    }
}

/// Two revisions, of which the second spans both chunks, and a mark.
fn chunks() -> [Chunk; 2] {
    let event = |mod_revision| Event {
        kv: Some(KeyValue {
            key: "key".into(),
            value: "value".into(),
            mod_revision,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    let row = TableRow {
        table: 1,
        key: "id".into(),
        value: "lease".into(),
        deleted: false,
    };
    let tables = TableChanges {
        index: END.index,
        whole: true,
        checksum: tables::checksum([(1, &row.key[..], &row.value[..])].into_iter()),
        rows: vec![row],
        ..TableChanges::default()
    };
    let mark = Mark {
        time_ms: END_MS,
        revision: END.revision,
        compact_revision: 1,
        tables: Some(tables),
    };
    [
        Chunk {
            events: vec![event(END.revision - 1), event(END.revision)],
            partial: true,
            mark: None,
        },
        Chunk {
            events: vec![event(END.revision)],
            partial: false,
            mark: Some(mark),
        },
    ]
}

fn seeds() -> Vec<Vec<u8>> {
    let start = Position {
        revision: END.revision - 2,
        index: 1,
    };
    let mut tip = Tip::new(start, clock::at(0), Bytes::new());
    let mut writer = SegmentWriter::new(timeline(), WRITER, &tip, &Keys::default()).unwrap();
    for chunk in chunks() {
        tip.advance(&chunk, |_| ()).unwrap();
        writer.add(&chunk).unwrap();
    }
    let (_, segment) = writer.finish(&tip).unwrap();

    let messages = zstd::decode_all(&segment[HEAD_BYTES..segment.len() - HASH_BYTES]).unwrap();
    let (mut rest, mut parts) = (&messages[..], vec![&segment[..HEAD_BYTES]]);
    while let Ok(length) = rest.try_get_u32() {
        parts.push(rest.split_off(..length as usize).unwrap());
    }
    parts.push(rest);
    vec![parts.join(SEPARATOR)]
}

async fn read(name: SegmentName, bytes: Vec<u8>) -> Result<(), Error> {
    let bucket = Bucket::in_store(Arc::new(InMemory::new()));
    bucket.put(&name.key(timeline()), bytes.into()).await?;
    let segment = Segment::fetch(&bucket, timeline(), name).await?;

    let mut reader = segment.open(&Keys::default())?;
    let mut tables = Tables::default();
    while let Some(chunk) = reader.next(|_| ())? {
        if let Some(changes) = chunk.mark.and_then(|mark| mark.tables) {
            tables
                .apply(&changes)
                .map_err(|why| segment.damaged(&why))?;
        }
    }
    assert!(
        reader.tip.is_between_revisions(),
        "a part of a revision was accepted"
    );
    Ok(())
}

fn check(input: &[u8]) -> bool {
    let [head, ref messages @ .., tail] = parts(input)[..] else {
        return false;
    };
    let mut content = Vec::new();
    for message in messages {
        content.extend((message.len() as u32).to_be_bytes());
        content.extend(*message);
    }
    content.extend(tail);
    let mut bytes = [head, &zstd::bulk::compress(&content, 1).unwrap()].concat();
    bytes.extend(Sha256::of(&bytes));

    // The reader would stop at once if the name gave another start than the first message.
    let start = SegmentStart::decode(*messages.first().unwrap_or(&tail)).unwrap_or_default();
    let name = SegmentName {
        time: clock::at(END_MS),
        from: Position {
            revision: start.revision,
            index: start.index,
        },
        to: END,
        writer: WRITER,
    };
    RUNTIME.block_on(read(name, bytes)).is_ok()
}
