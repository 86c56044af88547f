//! Holds the active alarms, which only a replicated command raises or disarms.
//!
//! etcd: server/etcdserver/api/v3alarm.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::{Hurry, Store, WriteTxn};
use ballast_storage::schema::Table;
use bytes::Bytes;
use parking_lot::Mutex;
use pb::alarm_request::AlarmAction;
use prost::Message;

/// Alarms by type, then by member.
#[derive(Debug, Default)]
pub struct Alarms {
    raised: Mutex<BTreeSet<(i32, u64)>>,
    no_space: AtomicBool,
    corrupt: AtomicBool,
    /// Held under NOSPACE.
    hurry: Mutex<Option<Hurry>>,
}

impl Alarms {
    /// Restores the alarms from the keys of [`Table::Alarm`].
    pub fn load(stored: &[(Bytes, Bytes)]) -> Result<Self, prost::DecodeError> {
        let mut raised = BTreeSet::new();
        for (key, _) in stored {
            let alarm = pb::AlarmMember::decode(key.clone())?;
            raised.insert((alarm.alarm, alarm.member_id));
        }
        let alarms = Self::default();
        alarms.refresh(&raised);
        *alarms.raised.lock() = raised;
        Ok(alarms)
    }

    pub fn no_space(&self) -> bool {
        self.no_space.load(Ordering::Acquire)
    }

    pub fn corrupt(&self) -> bool {
        self.corrupt.load(Ordering::Acquire)
    }

    /// Lets the store's maintenance run at full speed for as long as NOSPACE refuses writes. To be
    /// called after each change of the alarms.
    pub fn set_pace_of(&self, store: &Store) {
        *self.hurry.lock() = self.no_space().then(|| store.hurry());
    }

    /// The alarms of one type, or all of them for [`pb::AlarmType::None`].
    pub fn get(&self, alarm: i32) -> Vec<pb::AlarmMember> {
        self.raised
            .lock()
            .iter()
            .filter(|(of, _)| alarm == pb::AlarmType::None as i32 || *of == alarm)
            .map(|&(alarm, member_id)| pb::AlarmMember { member_id, alarm })
            .collect()
    }

    /// Applies an alarm request and returns the alarms that it lists, raised or disarmed.
    pub fn apply(&self, txn: &mut WriteTxn<'_>, request: &pb::AlarmRequest) -> pb::AlarmResponse {
        let alarm = pb::AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let key = alarm.encode_to_vec();
        let mut raised = self.raised.lock();
        let alarms = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => {
                drop(raised);
                return pb::AlarmResponse {
                    header: None,
                    alarms: self.get(request.alarm),
                };
            }
            Ok(AlarmAction::Activate) if request.alarm != pb::AlarmType::None as i32 => {
                if raised.insert((request.alarm, request.member_id)) {
                    txn.table_put(Table::Alarm, &key, Bytes::new());
                }
                vec![alarm]
            }
            Ok(AlarmAction::Deactivate) => {
                if raised.remove(&(request.alarm, request.member_id)) {
                    txn.table_delete(Table::Alarm, &key);
                    vec![alarm]
                } else {
                    vec![]
                }
            }
            _ => vec![],
        };
        self.refresh(&raised);
        pb::AlarmResponse {
            header: None,
            alarms,
        }
    }

    fn refresh(&self, raised: &BTreeSet<(i32, u64)>) {
        let has = |alarm: pb::AlarmType| raised.iter().any(|(of, _)| *of == alarm as i32);
        self.no_space
            .store(has(pb::AlarmType::Nospace), Ordering::Release);
        self.corrupt
            .store(has(pb::AlarmType::Corrupt), Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_stored_alarm_is_an_error_and_is_not_dropped() {
        let alarm = pb::AlarmMember {
            member_id: 7,
            alarm: pb::AlarmType::Corrupt as i32,
        };
        let key = Bytes::from(alarm.encode_to_vec());
        assert!(
            Alarms::load(&[(key.clone(), Bytes::new())])
                .unwrap()
                .corrupt()
        );
        assert!(Alarms::load(&[(key.slice(..3), Bytes::new())]).is_err());
    }
}
