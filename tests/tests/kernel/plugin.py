"""A stand-in for a network plugin that uses the connect hooks of a node's root cgroup.

    plugin.py CGROUP detach-all             as Cilium starts without its socket load balancer
    plugin.py CGROUP attach FLAGS FROM TO   attaches a program that translates the port FROM to TO,
                                            and its address to a further argument, if there is one
"""

import ctypes
import os
import platform
import socket
import struct
import sys

SYS_BPF = {"x86_64": 321, "aarch64": 280}[platform.machine()]
PROG_LOAD, PROG_ATTACH, PROG_DETACH, PROG_GET_FD_BY_ID, PROG_QUERY = 5, 8, 9, 13, 16
CGROUP_SOCK_ADDR = 18
CONNECT4, CONNECT6 = 10, 11
USER_IP4, USER_PORT = 4, 24

libc = ctypes.CDLL(None, use_errno=True)


def bpf(command, layout, *fields):
    attributes = ctypes.create_string_buffer(struct.pack(layout, *fields), 128)
    result = libc.syscall(SYS_BPF, command, attributes, 128)
    if result < 0:
        sys.exit(f"bpf({command}): {os.strerror(ctypes.get_errno())}")
    return result, attributes


def detach_all(cgroup):
    for hook in (CONNECT4, CONNECT6):
        ids = (ctypes.c_uint32 * 64)()
        _, answer = bpf(PROG_QUERY, "IIIIQI", cgroup, hook, 0, 0, ctypes.addressof(ids), len(ids))
        (count,) = struct.unpack_from("I", answer, 24)
        for program_id in ids[:count]:
            program, _ = bpf(PROG_GET_FD_BY_ID, "I", program_id)
            bpf(PROG_DETACH, "III", cgroup, program, hook)


def attach(cgroup, flags, source, target, address=None):
    translation = [
        (0xB7, 0x02, 0, socket.htons(target)),  # r2 = target
        (0x63, 0x21, USER_PORT, 0),  # context.user_port = r2
    ]
    if address:
        translation += [
            (0xB7, 0x02, 0, *struct.unpack("i", socket.inet_aton(address))),  # r2 = address
            (0x63, 0x21, USER_IP4, 0),  # context.user_ip4 = r2
        ]
    instructions = [
        (0x61, 0x12, USER_PORT, 0),  # r2 = context.user_port
        (0x55, 0x02, len(translation), socket.htons(source)),  # if r2 != source, skip
        *translation,
        (0xB7, 0x00, 0, 1),  # r0 = proceed
        (0x95, 0x00, 0, 0),  # exit
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("BBhi", *each) for each in instructions))
    licence = ctypes.create_string_buffer(b"MIT")
    fields = (CGROUP_SOCK_ADDR, len(instructions), ctypes.addressof(code), ctypes.addressof(licence))
    program, _ = bpf(PROG_LOAD, "IIQQ44xI", *fields, CONNECT4)
    bpf(PROG_ATTACH, "IIII", cgroup, program, CONNECT4, flags)


root = os.open(sys.argv[1], os.O_RDONLY)
if sys.argv[2] == "detach-all":
    detach_all(root)
else:
    attach(root, *map(int, sys.argv[3:6]), *sys.argv[6:])
