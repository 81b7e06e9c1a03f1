//! Runs the programs on single frames with `BPF_PROG_TEST_RUN`, for tests and benchmarks.
//!
//! The programs are neither attached nor pinned. The kernel verifies and compiles them as usual, and they use
//! real maps and helpers. Only the effects after the program are missing: a redirected packet goes nowhere,
//! and a packet in a tunnel has no tunnel key.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use aya::Ebpf;
use aya::programs::{Program, ProgramError, SchedClassifier, TestRun, TestRunOptions, XdpMode};
use landbridge_bpf_maps::{Address, LruMap, NodeConfig, Step};

use crate::datapath;
use crate::datapath_maps::DatapathMaps;
use crate::error::DatapathError;
use crate::events::Events;
use crate::hooks;
use crate::map_sizes::MapSizes;
use crate::map_specs;
use crate::map_usage::MapUsage;
use crate::object::Build;
use crate::prefilter::PrefilterMap;
use crate::tail_calls;

/// Returns a copy of an object file in which all LRU hash maps are plain hash maps.
///
/// BTF encodes the type of a map as the length of an array, and all maps of a type share that array.
/// Its record has six words: name, kind, size, element type, index type and length.
fn without_lru_maps(object: &[u8]) -> Vec<u8> {
    const ARRAY_HEADER: [u8; 12] = [0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0];
    const LRU_HASH: [u8; 4] = 9_u32.to_le_bytes();
    const HASH: [u8; 4] = 1_u32.to_le_bytes();
    const RECORD_LEN: usize = 24;

    let record_ends: Vec<usize> = object
        .windows(RECORD_LEN)
        .enumerate()
        .filter(|(_, record)| record.starts_with(&ARRAY_HEADER) && record.ends_with(&LRU_HASH))
        .map(|(start, _)| start + RECORD_LEN)
        .collect();
    let [end] = record_ends[..] else {
        panic!("expected one array of length 9 in the BTF, found them at {record_ends:?}");
    };

    let mut object = object.to_vec();
    object[end - HASH.len()..end].copy_from_slice(&HASH);
    object
}

/// BPF programs and maps that are loaded for test runs, without being attached or pinned.
pub struct Trial {
    object: Ebpf,
    pub maps: DatapathMaps,
    pub events: Events,
    pub usage: MapUsage,
    pub prefilter: PrefilterMap,
}

/// The packet and metadata on which a test runs a BPF program.
#[derive(Clone, Copy, Debug)]
pub struct TrialPacket<'a> {
    /// The frame with its Ethernet header. The kernel needs at least 14 bytes.
    pub frame: &'a [u8],
    /// Index of the interface where the program runs. It has to exist in the calling thread's network
    /// namespace.
    pub interface: u32,
    /// Index of the interface where the frame arrived, which need not exist; 0 for a frame of the node
    /// itself.
    pub arrival_interface: u32,
    /// The packet's firewall mark (`skb->mark`).
    pub mark: u32,
    /// The security identity and remote address of a simulated tunnel header. Only the programs of
    /// [`Build::Trial`] read them.
    pub tunnel: Option<(u32, Address)>,
}

impl<'a> TrialPacket<'a> {
    /// Creates a test packet that the node itself has sent on the loopback interface.
    pub fn new(frame: &'a [u8]) -> Self {
        Self {
            frame,
            interface: 1,
            arrival_interface: 0,
            mark: 0,
            tunnel: None,
        }
    }

    /// Encodes the packet's metadata as the start of the kernel's `struct __sk_buff`.
    fn context(&self) -> Vec<u8> {
        let mut words = [0u32; field::COUNT];
        words[field::MARK] = self.mark;
        words[field::ARRIVAL_INTERFACE] = self.arrival_interface;
        words[field::INTERFACE] = self.interface;

        if let Some((identity, address)) = self.tunnel {
            words[field::TUNNEL_IDENTITY] = identity | HAS_TUNNEL_HEADER;
            let (address, _) = address.0.as_chunks::<4>();
            for (word, bytes) in words[field::TUNNEL_IDENTITY + 1..].iter_mut().zip(address) {
                *word = u32::from_ne_bytes(*bytes);
            }
        }

        words.into_iter().flat_map(u32::to_ne_bytes).collect()
    }
}

/// The result of a test run of a BPF program.
#[derive(Clone, Debug)]
pub struct TrialResult {
    pub action: TrialAction,
    /// The frame as the BPF program has left it.
    pub frame: Vec<u8>,
    /// The packet's firewall mark (`skb->mark`) after the BPF program has run.
    pub mark: u32,
    /// The mean duration of one run of the BPF program.
    pub duration: Duration,
}

/// The tc action that a BPF program returned in a test run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrialAction {
    /// The packet continues to the next tc program or to the network stack.
    Pass,
    Drop,
    /// Send the frame to another interface.
    Redirect,
    /// An unexpected return value, which Landbridge's programs never use.
    Other(i32),
}

/// Indexes of fields in the kernel's `struct __sk_buff`, which starts with words of four bytes.
mod field {
    pub(super) const MARK: usize = 2;
    pub(super) const ARRIVAL_INTERFACE: usize = 9;
    pub(super) const INTERFACE: usize = 10;
    /// The index of the first of the five words of `skb->cb`. Tests pass a simulated tunnel header
    /// to the programs in these words.
    pub(super) const TUNNEL_IDENTITY: usize = 12;
    /// The number of 32-bit words in `struct __sk_buff` up to the end of `cb`.
    pub(super) const COUNT: usize = 17;
}
/// The names of the BPF programs for benchmarks, which exist only in the test build,
/// [`Build::Trial`].
const BENCHMARKS: [&str; 5] = [
    "no_op",
    "encapsulate",
    "lookup_tunnel_source",
    "lookup_random",
    "no_lookup",
];
/// The size of the context buffer in bytes. It exceeds the size of the kernel's `struct __sk_buff`.
const CONTEXT_LEN: usize = 512;
/// Maximum number of bytes that a program may add to a frame.
const MAX_GROWTH: usize = 256;
/// A flag in `skb->cb[0]`, next to the security identity, which tells the programs that the test
/// packet has a simulated tunnel header.
const HAS_TUNNEL_HEADER: u32 = 1 << 31;

impl Trial {
    /// Loads the programs and creates their maps.
    ///
    /// # Errors
    /// [`DatapathError`] if the kernel refuses a program or a map.
    pub fn load(build: Build, config: NodeConfig, sizes: &MapSizes) -> Result<Self, DatapathError> {
        Self::from_object(datapath::load(build, &[], config, sizes)?, &config, sizes)
    }

    /// Loads the programs of `object` into the kernel, and moves its maps into typed handles.
    fn from_object(
        mut object: Ebpf,
        config: &NodeConfig,
        sizes: &MapSizes,
    ) -> Result<Self, DatapathError> {
        hooks::load_programs(&mut object, config)?;
        // Ignore a failure to load the fault injection programs, because the other programs work
        // without them.
        let _ = hooks::load_faults(&mut object);
        tail_calls::set_all(&mut object)?;

        for name in BENCHMARKS {
            // Skip missing benchmark programs, because the production build does not contain them.
            if let Some(Program::SchedClassifier(program)) = object.program_mut(name) {
                program.load().map_err(|source| DatapathError::Load {
                    program: name,
                    source,
                })?;
            }
        }

        let usage = MapUsage::take(&mut object, config, sizes)?;
        let maps = DatapathMaps::take(&mut object, sizes)?
            .ok_or(DatapathError::Missing("empty SERVICES"))?;
        let events = Events::take(&mut object)?;
        let prefilter = PrefilterMap::take(&mut object)?;
        Ok(Self {
            object,
            maps,
            events,
            usage,
            prefilter,
        })
    }

    /// Loads the production programs with plain hash maps in place of the LRU maps, and gives `map`
    /// the capacity `entries`. Unlike an LRU map, a hash map can fill up, so tests can make
    /// insertions fail.
    ///
    /// # Errors
    /// [`DatapathError`] if the kernel refuses a program or a map.
    pub fn load_with_small_hash(
        config: NodeConfig,
        sizes: &MapSizes,
        map: LruMap,
        entries: u32,
    ) -> Result<Self, DatapathError> {
        let object = datapath::load_with(Build::Released, &[], config, sizes, |loader, object| {
            loader
                .map_max_entries(map_specs::name_of_lru_map(map), entries)
                .load(&without_lru_maps(object))
        })?;
        Self::from_object(object, &config, sizes)
    }

    /// Attaches the socket programs to a cgroup. Pins their links in `directory`, on a bpf filesystem.
    ///
    /// # Errors
    /// [`DatapathError`] if the cgroup cannot be opened, or a program cannot be attached or pinned.
    pub fn attach_sockets(&mut self, directory: &Path, cgroup: &Path) -> Result<(), DatapathError> {
        hooks::attach_cgroup(&mut self.object, directory, cgroup)
    }

    /// Attaches a simple XDP program to an interface until this value is dropped. `xdp_paused`
    /// passes all packets, and `xdp_bounce` of [`Build::Trial`] sends all packets back.
    ///
    /// A veth interface receives the packets that XDP on its peer sends back only if it has an XDP
    /// program too.
    ///
    /// # Errors
    /// [`DatapathError`] if the kernel or the driver refuses the program.
    pub fn attach_xdp(&mut self, name: &'static str, interface: &str) -> Result<(), DatapathError> {
        if self
            .object
            .program(name)
            .is_some_and(|program| program.fd().is_err())
        {
            hooks::load(&mut self.object, [name].into_iter())?;
        }

        let Some(Program::Xdp(program)) = self.object.program_mut(name) else {
            return Err(DatapathError::Missing(name));
        };
        let attached = program.attach(&hooks::interface_name(interface), XdpMode::Driver);
        attached.map(drop).map_err(|source| DatapathError::Attach {
            program: name,
            target: interface.to_owned(),
            source,
        })
    }

    /// Removes a tail call target from the `STEPS` map.
    ///
    /// # Errors
    /// [`DatapathError::Map`] if the kernel refuses to write the map.
    pub fn remove_step(&mut self, step: Step) -> Result<(), DatapathError> {
        tail_calls::clear(&mut self.object, step)
    }

    /// Runs the named BPF program once on a test packet.
    ///
    /// # Errors
    /// [`DatapathError::Missing`] for an unknown program, [`DatapathError::Load`] if the kernel rejects the
    /// frame.
    pub fn run(
        &self,
        program: &'static str,
        packet: &TrialPacket<'_>,
    ) -> Result<TrialResult, DatapathError> {
        self.run_repeatedly(program, packet, 1)
    }

    /// Runs a program `count` times, each time on the frame that the previous run has returned.
    ///
    /// # Errors
    /// See [`Trial::run`].
    pub fn run_repeatedly(
        &self,
        program: &'static str,
        packet: &TrialPacket<'_>,
        count: u32,
    ) -> Result<TrialResult, DatapathError> {
        let classifier: &SchedClassifier = match self.object.program(program) {
            Some(Program::SchedClassifier(classifier)) => classifier,
            _ => return Err(DatapathError::Missing(program)),
        };

        let context = packet.context();
        let mut context_after = [0; CONTEXT_LEN];
        let mut frame = vec![0; packet.frame.len() + MAX_GROWTH];
        let result = classifier
            .test_run(TestRunOptions {
                data_in: Some(packet.frame),
                data_out: Some(&mut frame),
                ctx_in: Some(&context),
                ctx_out: Some(&mut context_after),
                repeat: count,
                ..TestRunOptions::default()
            })
            .map_err(|source: ProgramError| DatapathError::Load { program, source })?;

        frame.truncate(result.data_size_out as usize);
        let (words, _) = context_after.as_chunks::<4>();
        Ok(TrialResult {
            action: TrialAction::from_return_value(result.return_value),
            frame,
            mark: u32::from_ne_bytes(words[field::MARK]),
            duration: result.duration,
        })
    }
}

impl TrialAction {
    /// Decodes the return value of a tc program (`TC_ACT_*` in `linux/pkt_cls.h`).
    fn from_return_value(value: u32) -> Self {
        match value.cast_signed() {
            -1 => Self::Pass,
            2 => Self::Drop,
            7 => Self::Redirect,
            other => Self::Other(other),
        }
    }
}

impl fmt::Debug for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trial").finish_non_exhaustive()
    }
}
