//! Makes up samples for the training, without a kube-apiserver.
//!
//! They have the prefixes of real objects, because the traffic watches those. Their names, sizes
//! and values are not those that a benchmark sends.

use super::samples::{Life, Sample, Samples};
use super::template::{Mark, Owner, Shape, Template};
use crate::documents::text_of;

const APPLICATION: &str = "@app######";
const OBJECT: &str = "@object###";
const NODE: &str = "@node#####";

const POD_VERSIONS: usize = 9;
const POD_EVENTS: usize = 5;

pub(super) fn samples() -> Samples {
    let owners = [
        (APPLICATION, Owner::Application),
        (OBJECT, Owner::Object),
        (NODE, Owner::Node),
    ];
    let marks = owners.map(|(text, owner)| Mark {
        text: text.to_owned(),
        shape: Shape::Name,
        owner,
    });

    let sample = |path: &str, bytes: usize| {
        let key = format!("/registry/{path}");
        let value = key.clone() + &text_of(bytes as u64, bytes);
        Sample {
            key: Template::new(key.as_bytes(), &marks),
            value: Template::new(value.as_bytes(), &marks),
        }
    };

    let life = |pod_bytes| Life {
        versions: vec![sample(&format!("pods/{APPLICATION}/{OBJECT}"), pod_bytes); POD_VERSIONS],
        events: (0..POD_EVENTS)
            .map(|number| sample(&format!("events/{APPLICATION}/{OBJECT}.{number}"), 890))
            .collect(),
    };
    Samples {
        version: "none".to_owned(),
        node: sample(&format!("minions/{NODE}"), 11_300),
        lease: sample(&format!("leases/kube-node-lease/{NODE}"), 390),
        pod: life(6_900),
        large_pod: life(64_000),
    }
}
