use core::cell::{Cell, RefCell};
use core::convert::Infallible;
use std::collections::BTreeMap;
use std::vec::Vec;

use landbridge_bpf_maps::IpcacheSlot;
use proptest::prelude::*;

use super::*;

/// A line on a processor that does not reorder reads. The function returns the word at an index.
struct InOrder<F>(F);

impl<F> Barrier for InOrder<F> {
    fn barrier(&self) {}
}

impl<F: Fn(usize) -> u64> Line for InOrder<F> {
    fn word(&self, index: usize) -> u64 {
        self.0(index)
    }
}

/// Converts the words of a line to the value of the map.
pub(super) fn line_of(words: &[u64; LINE]) -> IpcacheLine {
    let slots = words.chunks(2).map(|words| {
        let [address_suffix @ .., a, b, c, d] = words[0].to_ne_bytes();
        IpcacheSlot {
            sequence: u16::from_ne_bytes([a, b]),
            overflow: u16::from_ne_bytes([c, d]),
            address_suffix,
            entry: entry_of(words[1]),
        }
    });
    IpcacheLine(slots.collect::<Vec<_>>().try_into().unwrap())
}

/// The contents of a line and of the hash map behind it at one moment.
#[derive(Clone, Debug, Default)]
struct Moment {
    words: [u64; 8],
    rest: BTreeMap<Address, IpcacheEntry>,
}

impl Moment {
    fn entry(&self, address: &Address) -> Option<IpcacheEntry> {
        match find(address, &InOrder(|word| self.words[word])) {
            Lookup::Found(entry) => Some(entry),
            Lookup::NotFound => None,
            Lookup::Overflow => self.rest.get(address).copied(),
        }
    }
}

/// The contents after each write.
struct History(Vec<Moment>);

impl History {
    fn now(&self) -> &Moment {
        self.0.last().unwrap()
    }

    fn change(&mut self, change: impl FnOnce(&mut Moment)) {
        let mut next = self.now().clone();
        change(&mut next);
        self.0.push(next);
    }
}

impl Storage for History {
    type Error = Infallible;

    fn line(&self) -> IpcacheLine {
        line_of(&self.now().words)
    }

    fn write(&mut self, word: usize, value: u64) {
        self.change(|moment| moment.words[word] = value);
    }

    fn is_in_rest(&self, address: &Address) -> Result<bool, Infallible> {
        Ok(self.now().rest.contains_key(address))
    }

    fn put_into_rest(&mut self, address: &Address, entry: IpcacheEntry) -> Result<(), Infallible> {
        self.change(|moment| _ = moment.rest.insert(*address, entry));
        Ok(())
    }

    fn remove_from_rest(&mut self, address: &Address) -> Result<bool, Infallible> {
        let was_there = self.is_in_rest(address)?;
        self.change(|moment| _ = moment.rest.remove(address));
        Ok(was_there)
    }
}

/// More than fit into a line, for both IP versions. IPv6 addresses differ in some of their words only.
const ADDRESSES: u8 = 7;

fn address(is_ipv4: bool, number: u8) -> Address {
    let bit = |place: u8| u32::from(number >> place & 1);
    if is_ipv4 {
        Address::from_ipv4([10, 0, 0, number])
    } else {
        Address::from_words([1, bit(0), bit(1), bit(2)])
    }
}

/// Changes of a few addresses: a new entry, or removal.
fn changes() -> impl Strategy<Value = Vec<(u8, bool)>> {
    proptest::collection::vec((0..ADDRESSES, any::<bool>()), 1..60)
}

/// Applies changes, and checks the contents after each write. Returns the history and the final contents.
fn write(is_ipv4: bool, changes: &[(u8, bool)]) -> (History, BTreeMap<Address, IpcacheEntry>) {
    let (mut history, mut expected) = (History(std::vec![Moment::default()]), BTreeMap::new());
    let address = |number| address(is_ipv4, number);
    for (number, (changed, is_there)) in (1..).zip(changes) {
        let changed = &address(*changed);
        let (begin, before) = (history.0.len(), expected.clone());
        let entry = IpcacheEntry {
            identity: number,
            node: NodeNumber(number),
        };
        if !is_there {
            let was_there = remove(&mut history, changed).unwrap();
            assert_eq!(was_there, expected.remove(changed).is_some());
        } else if replace(&mut history, changed, entry).unwrap() {
            assert!(expected.insert(*changed, entry).is_some());
        } else {
            add(&mut history, changed, entry).unwrap();
            assert!(expected.insert(*changed, entry).is_none());
        }
        for moment in &history.0[begin..] {
            for address in (0..ADDRESSES).map(address) {
                let (found, before) = (moment.entry(&address), before.get(&address).copied());
                assert!(
                    found == before || found == expected.get(&address).copied(),
                    "{address:?} is {found:?}"
                );
            }
        }
    }
    (history, expected)
}

proptest! {
    /// During a change, each address has its old entry or its new one.
    #[test]
    fn every_write_leaves_old_or_new_entries(is_ipv4 in any::<bool>(), changes in changes()) {
        let (history, expected) = write(is_ipv4, &changes);
        let here = entries(&history.line(), u32::from(!is_ipv4), 2);
        let rest = history.now().rest.clone();
        prop_assert_eq!(here.chain(rest).collect::<BTreeMap<_, _>>(), expected);
    }

    /// A lookup with writes between its reads returns what was true at some moment of the lookup.
    #[test]
    fn lookups_are_right_during_changes(
        is_ipv4 in any::<bool>(),
        changes in changes(),
        wanted in 0..ADDRESSES,
        begin in any::<prop::sample::Index>(),
        pauses in proptest::collection::vec(prop_oneof![3 => Just(0), 2 => 1usize..12], 32),
    ) {
        let (history, _) = write(is_ipv4, &changes);
        let wanted = address(is_ipv4, wanted);
        let begin = begin.index(history.0.len());
        let now = Cell::new(begin);
        let pauses = RefCell::new(pauses.into_iter());
        let pass = || now.set((now.get() + pauses.borrow_mut().next().unwrap_or_default()).min(history.0.len() - 1));
        let line = InOrder(|word| {
            pass();
            history.0[now.get()].words[word]
        });
        let answer = find(&wanted, &line);
        let found = match answer {
            Lookup::Found(entry) => Some(entry),
            Lookup::NotFound => None,
            Lookup::Overflow => {
                pass();
                history.0[now.get()].rest.get(&wanted).copied()
            }
        };
        let mut meanwhile = history.0[begin..=now.get()].iter().map(|moment| moment.entry(&wanted));
        prop_assert!(meanwhile.any(|entry| entry == found), "{found:?}");
    }
}

#[test]
fn addresses_are_spread_over_the_lines() {
    const LEN: u32 = 1 << 12;
    let ipv4 = |number: u32| Address::from_ipv4((10 << 24 | number).to_be_bytes());
    // 16 addresses in each of many networks.
    let ipv6 =
        |number: u32| Address::from_words([0xfd, (number >> 4).to_be(), 0, (number & 0xf).to_be()]);
    for address in [&ipv4 as &dyn Fn(u32) -> Address, &ipv6] {
        let mut lines = [0u32; LEN as usize];
        for number in 0..LEN / 2 {
            lines[index_of(&address(number), LEN) as usize] += 1;
        }
        // With as many addresses as lines, random placement leaves a tenth without one of two slots.
        let without: u32 = lines.iter().map(|count| count.saturating_sub(2)).sum();
        assert!(without < LEN / 16, "{without} of {}", LEN / 2);
    }
}
