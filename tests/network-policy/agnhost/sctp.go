package main

import (
	"encoding/binary"
	"hash/crc32"
	"math/rand/v2"
	"net"
	"net/netip"
	"time"
)

// The layout of packets is in RFC 9260, section 3.
const (
	rawSCTP     = "ip4:132"
	headerLen   = 12
	initLen     = 20
	typeInit    = 1
	typeInitAck = 2
)

// A packet is an SCTP packet with one INIT or INIT ACK chunk.
type packet struct {
	sourcePort      uint16
	destinationPort uint16
	chunkType       byte
}

func (p packet) encode() []byte {
	bytes := make([]byte, headerLen+initLen)
	binary.BigEndian.PutUint16(bytes[0:], p.sourcePort)
	binary.BigEndian.PutUint16(bytes[2:], p.destinationPort)
	bytes[headerLen] = p.chunkType
	binary.BigEndian.PutUint16(bytes[headerLen+2:], initLen)

	checksum := crc32.Checksum(bytes, crc32.MakeTable(crc32.Castagnoli))
	binary.LittleEndian.PutUint32(bytes[8:], checksum)
	return bytes
}

// receive returns the next packet of the given type for a local port, and its sender.
func receive(socket net.PacketConn, port uint16, chunkType byte) (packet, net.Addr, error) {
	bytes := make([]byte, 1500)
	for {
		length, sender, err := socket.ReadFrom(bytes)
		if err != nil {
			return packet{}, nil, err
		}

		received := packet{
			sourcePort:      binary.BigEndian.Uint16(bytes[0:]),
			destinationPort: binary.BigEndian.Uint16(bytes[2:]),
			chunkType:       bytes[headerLen],
		}
		if length > headerLen && received.destinationPort == port && received.chunkType == chunkType {
			return received, sender, nil
		}
	}
}

func serveSCTP(port uint16) error {
	socket, err := net.ListenPacket(rawSCTP, "")
	if err != nil {
		return err
	}

	for {
		request, client, err := receive(socket, port, typeInit)
		if err != nil {
			return err
		}
		answer := packet{sourcePort: port, destinationPort: request.sourcePort, chunkType: typeInitAck}
		_, _ = socket.WriteTo(answer.encode(), client)
	}
}

func connectSCTP(server string, deadline time.Time) error {
	address, err := netip.ParseAddrPort(server)
	if err != nil {
		return err
	}
	socket, err := net.ListenPacket(rawSCTP, "")
	if err != nil {
		return err
	}
	defer socket.Close()
	_ = socket.SetDeadline(deadline)

	localPort := 32768 + rand.N[uint16](28000)
	request := packet{sourcePort: localPort, destinationPort: address.Port(), chunkType: typeInit}
	if _, err := socket.WriteTo(request.encode(), &net.IPAddr{IP: address.Addr().AsSlice()}); err != nil {
		return err
	}

	_, _, err = receive(socket, localPort, typeInitAck)
	return err
}
