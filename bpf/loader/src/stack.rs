//! Computes the stack of each call chain from the object file, as the strictest supported kernel does.
//!
//! The kernel of a developer may allow more, so a successful load there proves nothing. The rules are those of
//! `check_max_stack_depth` in `kernel/bpf/verifier.c` of Linux 6.1.

use std::collections::{BTreeMap, BTreeSet};

use object::{Object, ObjectSection, ObjectSymbol, RelocationTarget, SectionIndex, SymbolKind};

use crate::object::RELEASED;

/// The stack limit for a call chain. It is below the kernel's 512 bytes to leave a reserve for
/// other compilers, whose frames differ.
const BUDGET_BYTES: u32 = 448;
/// The maximum call depth that the verifier allows (`MAX_CALL_FRAMES`).
const MAX_FRAMES: usize = 8;
/// Linux 6.1 rounds each BPF stack frame, even an empty one, up to a multiple of this many bytes.
/// Newer kernels round to 16.
const FRAME_ALIGNMENT: u32 = 32;

// The following constants describe the BPF instruction encoding (RFC 9669).
const INSTRUCTION_BYTES: usize = 8;
const CLASS: u8 = 0x07;
const LOAD: u8 = 0x01;
const STORE_CONSTANT: u8 = 0x02;
const STORE: u8 = 0x03;
const ADD_CONSTANT: u8 = 0x07;
const MOVE: u8 = 0xbf;
const CALL: u8 = 0x85;
/// The value of a call instruction's source register field if it calls a BPF function. The field is
/// 0 for calls to kernel helpers.
const PSEUDO_CALL: u8 = 1;
const FRAME_POINTER: u8 = 10;

#[derive(Clone, Copy)]
struct Instruction {
    opcode: u8,
    destination: u8,
    source: u8,
    offset: i16,
    constant: i32,
}

/// The location of a BPF function: the index of its ELF section, and the index of its first
/// instruction in that section.
type Place = (usize, i64);

struct Function {
    name: String,
    frame_bytes: u32,
    calls: BTreeSet<Place>,
}

impl Instruction {
    fn decode([opcode, registers, low, high, constant @ ..]: [u8; INSTRUCTION_BYTES]) -> Self {
        let offset = i16::from_le_bytes([low, high]);
        let constant = i32::from_le_bytes(constant);
        Self {
            opcode,
            destination: registers & 0xf,
            source: registers >> 4,
            offset,
            constant,
        }
    }
}

/// Returns the stack frame size of a function in bytes, from the lowest stack offset that it
/// accesses or takes the address of.
fn frame_bytes(code: &[Instruction]) -> u32 {
    let mut copies_of_frame_pointer = BTreeSet::new();
    let mut lowest = 0;
    for &Instruction {
        opcode,
        destination,
        source,
        offset,
        constant,
    } in code
    {
        match (opcode, opcode & CLASS) {
            (MOVE, _) if source == FRAME_POINTER => _ = copies_of_frame_pointer.insert(destination),
            (ADD_CONSTANT, _) if copies_of_frame_pointer.remove(&destination) => {
                lowest = constant.min(lowest);
            }
            (_, LOAD) if source == FRAME_POINTER => lowest = lowest.min(offset.into()),
            (_, STORE | STORE_CONSTANT) if destination == FRAME_POINTER => {
                lowest = lowest.min(offset.into());
            }
            _ => {}
        }
    }
    lowest.unsigned_abs()
}

/// Reads all functions from a BPF object file, with their stack frame sizes and callees.
fn functions(object: &[u8]) -> BTreeMap<Place, Function> {
    let file = object::File::parse(object).unwrap();
    // ELF addresses are in bytes, while calls count in instructions of 8 bytes.
    let place_of = |symbol: &object::Symbol<'_, '_>| {
        (
            symbol.section_index().unwrap().0,
            symbol.address().cast_signed() / 8,
        )
    };
    let read_function = |symbol: object::Symbol<'_, '_>| {
        let (section_index, first_instruction) = place_of(&symbol);
        let section = file.section_by_index(SectionIndex(section_index)).unwrap();
        let relocations: BTreeMap<u64, _> = section.relocations().collect();
        let bytes = section
            .data_range(symbol.address(), symbol.size())
            .unwrap()
            .unwrap();
        let code: Vec<_> = bytes
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(Instruction::decode)
            .collect();
        let calls = (first_instruction..)
            .zip(&code)
            .filter(|(_, call)| call.opcode == CALL && call.source == PSEUDO_CALL);
        // The offset of a call is relative to its relocation symbol, or to the call instruction if
        // it has no symbol.
        let target = |(call_index, call): (i64, &Instruction)| {
            let (section_index, base) = match relocations
                .get(&(call_index * 8).cast_unsigned())
                .map(object::Relocation::target)
            {
                Some(RelocationTarget::Symbol(symbol)) => {
                    place_of(&file.symbol_by_index(symbol).unwrap())
                }
                _ => (section_index, call_index),
            };
            (section_index, base + i64::from(call.constant) + 1)
        };
        let name = symbol.name().unwrap().to_owned();
        (
            (section_index, first_instruction),
            Function {
                name,
                frame_bytes: frame_bytes(&code),
                calls: calls.map(target).collect(),
            },
        )
    };
    file.symbols()
        .filter(|symbol| symbol.kind() == SymbolKind::Text && symbol.size() > 0)
        .map(read_function)
        .collect()
}

/// Returns every sequence of nested calls that starts at the BPF function `first`.
fn chains<'a>(
    functions: &'a BTreeMap<Place, Function>,
    first: &'a Function,
) -> Vec<Vec<&'a Function>> {
    let longer = first
        .calls
        .iter()
        .flat_map(|called| chains(functions, &functions[called]));
    longer
        .chain([Vec::new()])
        .map(|rest| [vec![first], rest].concat())
        .collect()
}

fn stack_bytes(chain: &[&Function]) -> u32 {
    chain
        .iter()
        .map(|function| {
            function
                .frame_bytes
                .max(1)
                .next_multiple_of(FRAME_ALIGNMENT)
        })
        .sum()
}

fn describe(chain: &[&Function]) -> String {
    let frames: Vec<_> = chain
        .iter()
        .map(|function| format!("{} {}", function.name, function.frame_bytes))
        .collect();
    format!("{} bytes: {}", stack_bytes(chain), frames.join(" > "))
}

#[test]
fn every_call_chain_fits_into_the_stack() {
    let functions = functions(RELEASED);
    let chains: Vec<_> = functions
        .values()
        .flat_map(|function| chains(&functions, function))
        .collect();
    println!(
        "largest: {}",
        describe(
            chains
                .iter()
                .max_by_key(|chain| stack_bytes(chain))
                .unwrap()
        )
    );
    let too_large = chains
        .iter()
        .filter(|chain| stack_bytes(chain) > BUDGET_BYTES || chain.len() > MAX_FRAMES);
    let too_large: Vec<_> = too_large.map(|chain| describe(chain)).collect();
    assert!(
        too_large.is_empty(),
        "more than {BUDGET_BYTES} bytes or {MAX_FRAMES} frames:\n{}",
        too_large.join("\n")
    );

    // Make sure that the test does not pass merely because the stack analysis found nothing: it
    // must find a known chain of nested calls, with a plausible frame size.
    let known = ["pod_slow", "check_endpoint_global", "matching_global"];
    let known = chains
        .iter()
        .find(|chain| chain.iter().map(|function| &function.name).eq(known))
        .unwrap();
    assert!(
        known[0].frame_bytes as usize >= size_of::<landbridge_bpf_verdict::Flow>(),
        "{}",
        describe(known)
    );
}

#[test]
fn a_frame_reaches_to_the_lowest_access_or_address() {
    let instruction = |opcode, destination, source, offset, constant| Instruction {
        opcode,
        destination,
        source,
        offset,
        constant,
    };
    let store = instruction(0x7b, FRAME_POINTER, 1, -8, 0);
    let load = instruction(0x79, 1, FRAME_POINTER, -24, 0);
    let copy = instruction(MOVE, 2, FRAME_POINTER, 0, 0);
    let subtract = instruction(ADD_CONSTANT, 2, 0, 0, -100);
    assert_eq!(frame_bytes(&[store]), 8);
    assert_eq!(frame_bytes(&[store, load, subtract]), 24);
    assert_eq!(frame_bytes(&[copy, store, subtract, load]), 100);
}

#[test]
fn each_frame_is_rounded_up_and_an_empty_one_counts() {
    let [empty, full, more] = [0, 32, 33].map(|frame_bytes| Function {
        name: String::new(),
        frame_bytes,
        calls: BTreeSet::new(),
    });
    assert_eq!(stack_bytes(&[&empty, &full, &more]), 32 + 32 + 64);
}
