// Command kubefields prints facts about Kubernetes' built-in kinds, read from their Go types.
//
//	kubefields table     the table by which `kubectl ballast` turns stored objects into JSON
//	kubefields samples   objects of each kind, as they are stored and as JSON, to test it
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"maps"
	"os"
	"reflect"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/kubernetes/scheme"
)

const header = `# Kubernetes' built-in kinds: the protobuf number and the JSON name of each field.
# Written by "make kube-fields" from the struct tags of k8s.io/api and k8s.io/apimachinery, which
# are by The Kubernetes Authors, under the Apache License 2.0. Do not edit.
#
# A line is "apiVersion/Kind =Message", or a message and its fields as number:name:type:omit.
# A field without a name is inlined. Before a type, * is optional, [ a list and { a map.
# Omit is e if an empty value is left out, and z if a zero struct is too.
`

// The types with a JSON form of their own, which the decoder knows by these names.
var special = []string{"Time", "MicroTime", "Quantity", "IntOrString", "RawExtension", "FieldsV1"}

type protobufMessage interface{ Marshal() ([]byte, error) }

func main() {
	switch strings.Join(os.Args[1:], " ") {
	case "table":
		printTable()
	case "samples":
		printSamples()
	default:
		log.Fatal("usage: kubefields table|samples")
	}
}

// kinds returns the kinds that have an ObjectMeta, in all versions.
func kinds() []schema.GroupVersionKind {
	var found []schema.GroupVersionKind
	for kind, t := range scheme.Scheme.AllKnownTypes() {
		if implements[metav1.Object](t) && implements[protobufMessage](t) {
			found = append(found, kind)
		}
	}
	slices.SortFunc(found, func(a, b schema.GroupVersionKind) int {
		return strings.Compare(a.String(), b.String())
	})
	return found
}

func implements[I any](t reflect.Type) bool {
	return reflect.PointerTo(t).Implements(reflect.TypeFor[I]())
}

// table has the fields of each message by its name.
type table map[string]string

func printTable() {
	fmt.Print(header)
	messages := table{}
	for _, kind := range kinds() {
		message := messages.add(scheme.Scheme.AllKnownTypes()[kind])
		fmt.Printf("%s/%s =%s\n", kind.GroupVersion(), kind.Kind, message)
	}
	for _, name := range slices.Sorted(maps.Keys(messages)) {
		fmt.Println(name + messages[name])
	}
}

// add adds a struct and those that it contains, and returns its name.
func (messages table) add(t reflect.Type) string {
	path := strings.Split(t.PkgPath(), "/")
	name := strings.Join(append(path[len(path)-2:], t.Name()), ".")
	if _, known := messages[name]; known {
		return name
	}
	messages[name] = ""
	for field := range t.Fields() {
		if field.Type == reflect.TypeFor[metav1.TypeMeta]() {
			continue
		}
		wire := strings.Split(field.Tag.Get("protobuf"), ",")
		tag := strings.Split(field.Tag.Get("json"), ",")
		if len(wire) < 2 || tag[0] == "-" {
			log.Fatalf("%s.%s is not in both protobuf and JSON", name, field.Name)
		}
		if tag[0] == "" && !field.Anonymous {
			tag[0] = field.Name
		}
		omit := ""
		if slices.Contains(tag[1:], "omitzero") {
			omit = "z"
		} else if slices.Contains(tag[1:], "omitempty") {
			omit = "e"
		}
		of := messages.describe(field.Type)
		messages[name] += fmt.Sprintf(" %s:%s:%s:%s", wire[1], tag[0], of, omit)
	}
	return name
}

func (messages table) describe(t reflect.Type) string {
	if implements[json.Marshaler](t) {
		if !slices.Contains(special, t.Name()) {
			log.Fatalf("%s has a JSON form that the decoder does not know", t)
		}
		return t.Name()
	}
	switch t.Kind() {
	case reflect.Pointer:
		return "*" + messages.describe(t.Elem())
	case reflect.Map:
		return "{" + messages.describe(t.Elem())
	case reflect.Struct:
		return messages.add(t)
	case reflect.String, reflect.Bool:
		return t.Kind().String()
	case reflect.Int32, reflect.Int64:
		return "int"
	case reflect.Slice:
		if t.Elem().Kind() == reflect.Uint8 {
			return "bytes"
		}
		if !implements[protobufMessage](t) {
			return "[" + messages.describe(t.Elem())
		}
		if t.Elem().Kind() == reflect.String {
			// A list in JSON, and a message around that list in protobuf.
			return "Strings"
		}
	}
	log.Fatalf("the decoder does not know a type like %s", t)
	return ""
}
