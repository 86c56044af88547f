// Command compressed prints values as kube-apiserver 1.38 stores them with compression, one JSON
// object to a line. Its own library packs them, and says what it reads from each.
//
// `make kube-values` writes the output to e2e/testkit, so the tests need no Go.
package main

import (
	"bytes"
	"context"
	"crypto/aes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"hash/crc32"
	"log"
	mathrand "math/rand/v2"
	"os"
	"slices"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/apiserver/pkg/storage/value/compression"
	aestransformer "k8s.io/apiserver/pkg/storage/value/encrypt/aes"
	"k8s.io/apiserver/pkg/storage/value/encrypt/identity"
)

// The library keeps these to itself.
const (
	algorithmOffset = 4
	checksumOffset  = 5
	headerBytes     = 9
	deflate         = 1
	plainBytesMax   = 1536*1024 - 64*1024
)

type sample struct {
	Name string `json:"name"`
	// The key follows the API server's --etcd-prefix.
	Key    string         `json:"key,omitempty"`
	Object runtime.Object `json:"object,omitempty"`
	Stored []byte         `json:"stored"`
	// The library either unpacks the stored value or refuses it.
	PlainSHA256 string `json:"plainSha256,omitempty"`
	Refusal     string `json:"refusal,omitempty"`
}

var (
	always   = withRule(identity.NewEncryptCheckTransformer(), 0)
	from1KiB = withRule(identity.NewEncryptCheckTransformer(), 1024)
)

func main() {
	// The initialization vector of the encrypted sample must be the same in every run.
	rand.Reader = mathrand.NewChaCha8([32]byte{})

	printObjects()
	printEdges()
	printBrokenFrames()
}

// printEdges prints what the library writes at the ends of its range.
func printEdges() {
	emit(sample{Name: "largest"}, always, pack(always, bytes.Repeat([]byte("a"), plainBytesMax)))
	emit(sample{Name: "empty"}, always, pack(always, nil))
	emit(sample{Name: "escaped"}, always, pack(always, []byte("\x00k8s is no frame")))
}

// printBrokenFrames changes a good frame in each way that the library tells apart.
func printBrokenFrames() {
	plain := bytes.Repeat([]byte("ballast "), 128)
	good := pack(always, plain)
	if good[algorithmOffset] != deflate {
		log.Fatal("the library kept the good frame verbatim, so it has no stream to break")
	}
	size, digits := binary.Uvarint(good[headerBytes:])
	streamOffset := headerBytes + digits
	header, stream := good[:headerBytes], good[streamOffset:]
	padded := slices.Insert(with(good, streamOffset-1, good[streamOffset-1]|0x80), streamOffset, 0)

	declaring := func(length uint64) []byte {
		return seal(slices.Concat(header, binary.AppendUvarint(nil, length), stream))
	}
	broken := func(name string, frame []byte) { emit(sample{Name: name}, always, frame) }

	broken("short-header", good[:headerBytes-1])
	broken("flipped-bit", with(good, len(good)/2, good[len(good)/2]^1))
	broken("flipped-algorithm", with(good, algorithmOffset, 2))
	broken("other-magic", seal(with(good, 1, 'K')))
	broken("algorithm-2", seal(with(good, algorithmOffset, 2)))
	broken("algorithm-255", seal(with(good, algorithmOffset, 255)))
	broken("no-length", seal(slices.Clone(header)))
	broken("zero-length", declaring(0))
	broken("padded-length", seal(padded))
	broken("endless-length", seal(slices.Concat(header, bytes.Repeat([]byte{0xff}, 11), stream)))
	broken("over-the-limit", declaring(plainBytesMax+1))
	broken("far-over-the-limit", declaring(1<<62))
	broken("declares-more", declaring(size+1))
	broken("declares-less", declaring(size-1))
	broken("reserved-block-type", seal(with(good, streamOffset, 0x07)))
	broken("cut-stream", seal(slices.Clone(good[:len(good)-1])))
	broken("trailing-byte", seal(slices.Concat(good, []byte{0})))
}

// with returns a copy of the frame in which one byte is replaced.
func with(frame []byte, offset int, replacement byte) []byte {
	changed := slices.Clone(frame)
	changed[offset] = replacement
	return changed
}

// seal mends the checksum, so that a reader gets as far as the fault behind it.
func seal(frame []byte) []byte {
	covered := slices.Concat(frame[:checksumOffset], frame[headerBytes:])
	sum := crc32.Checksum(covered, crc32.MakeTable(crc32.Castagnoli))
	binary.LittleEndian.PutUint32(frame[checksumOffset:], sum)
	return frame
}

func withRule(encryption value.Transformer, minSize int) value.Transformer {
	rule := compression.Rule{Algorithm: compression.AlgorithmDeflate, MinSize: minSize}
	return compression.WithCompression(encryption, rule, schema.GroupResource{Resource: "samples"})
}

// encrypting compresses and then encrypts, as kube-apiserver does. The key protects nothing.
func encrypting() value.Transformer {
	provider := value.PrefixTransformer{
		Prefix:      []byte("k8s:enc:aescbc:v1:test:"),
		Transformer: aestransformer.NewCBCTransformer(must(aes.NewCipher(make([]byte, 16)))),
	}
	return withRule(value.NewPrefixTransformers(nil, provider), 0)
}

func pack(transformer value.Transformer, plain []byte) []byte {
	return must(transformer.TransformToStorage(context.Background(), plain, value.DefaultContext{}))
}

// emit prints a stored value with the library's verdict on it.
func emit(line sample, transformer value.Transformer, stored []byte) {
	line.Stored = stored
	noKey := value.DefaultContext{}
	plain, _, err := transformer.TransformFromStorage(context.Background(), stored, noKey)
	if err != nil {
		line.Refusal = err.Error()
	} else {
		sum := sha256.Sum256(plain)
		line.PlainSHA256 = hex.EncodeToString(sum[:])
	}

	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}
