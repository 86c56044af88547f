// The objects among the samples: a namespace with its contents, and a StoreCluster.

package main

import (
	"crypto/rand"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/cbor"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apiserver/pkg/storage/value"
)

type fields = map[string]any

var (
	created = metav1.Date(2027, time.January, 5, 14, 0, 0, 0, time.UTC)
	// This text brings an object above the size from which kube-apiserver compresses by default.
	menu = strings.Repeat("tea, coffee and cake; ", 50)
)

func printObjects() {
	asProtobuf, asCBOR := protobuf.NewSerializer(nil, nil), cbor.NewSerializer(nil, nil)
	asJSON := unstructured.UnstructuredJSONScheme
	store := func(
		name, key string, object runtime.Object, encoder runtime.Encoder, rule value.Transformer,
	) {
		stored := pack(rule, must(runtime.Encode(encoder, object)))
		emit(sample{Name: name, Key: key, Object: object}, rule, stored)
	}

	terminating := namespace("packed")
	terminating.DeletionTimestamp = &metav1.Time{Time: created.Add(time.Hour)}
	terminating.Status.Phase = corev1.NamespaceTerminating
	store("system", "/namespaces/kube-system", namespace("kube-system"), asProtobuf, always)
	store("namespace", "/namespaces/packed", namespace("packed"), asProtobuf, always)
	store("terminating", "/namespaces/packed", terminating, asProtobuf, always)

	const definitions = "/apiextensions.k8s.io/customresourcedefinitions/"
	store("definition", definitions+"widgets.example.com", definition(), asJSON, always)
	widget := custom("example.com/v1", "Widget", "packed", "web")
	store("widget", "/example.com/widgets/packed/web", widget, asJSON, from1KiB)

	store("old-settings", "/configmaps/packed/web", settings("1", widget), asProtobuf, from1KiB)
	store("settings", "/configmaps/packed/web", settings("2", widget), asProtobuf, from1KiB)
	store("secret", "/secrets/packed/token", secret(), asProtobuf, always)
	store("account", "/serviceaccounts/packed/robot", account(), asProtobuf, from1KiB)

	const clusterKey = "/ballast.dev/storeclusters/stores/prod"
	cluster := custom("ballast.dev/v1alpha1", "StoreCluster", "stores", "prod")
	store("cluster", clusterKey, cluster, asJSON, from1KiB)
	store("cluster-cbor", clusterKey, cluster, asCBOR, from1KiB)
	store("cluster-encrypted", clusterKey, cluster, asJSON, encrypting())
}

func core(kind string) metav1.TypeMeta {
	return metav1.TypeMeta{APIVersion: "v1", Kind: kind}
}

func metadata(kind, namespace, name string) metav1.ObjectMeta {
	return metav1.ObjectMeta{
		Name:              name,
		Namespace:         namespace,
		UID:               types.UID("uid-of-" + strings.ToLower(kind) + "-" + name),
		CreationTimestamp: created,
	}
}

func namespace(name string) *corev1.Namespace {
	object := &corev1.Namespace{
		TypeMeta:   core("Namespace"),
		ObjectMeta: metadata("Namespace", "", name),
		Spec:       corev1.NamespaceSpec{Finalizers: []corev1.FinalizerName{"kubernetes"}},
		Status:     corev1.NamespaceStatus{Phase: corev1.NamespaceActive},
	}
	object.Labels = map[string]string{corev1.LabelMetadataName: name}
	object.Annotations = map[string]string{"menu": menu}
	return object
}

func settings(size string, owner *unstructured.Unstructured) *corev1.ConfigMap {
	object := &corev1.ConfigMap{
		TypeMeta:   core("ConfigMap"),
		ObjectMeta: metadata("ConfigMap", "packed", "web"),
		Data:       map[string]string{"size": size, "menu": menu},
	}
	object.OwnerReferences = []metav1.OwnerReference{{
		APIVersion: owner.GetAPIVersion(),
		Kind:       owner.GetKind(),
		Name:       owner.GetName(),
		UID:        owner.GetUID(),
	}}
	return object
}

// secret holds random bytes, which DEFLATE cannot shrink. So its frame keeps it verbatim.
func secret() *corev1.Secret {
	token := make([]byte, 1024)
	must(rand.Reader.Read(token))
	return &corev1.Secret{
		TypeMeta:   core("Secret"),
		ObjectMeta: metadata("Secret", "packed", "token"),
		Type:       corev1.SecretTypeOpaque,
		Data:       map[string][]byte{"token": token},
	}
}

// account is too small to be compressed, and so has no frame.
func account() *corev1.ServiceAccount {
	return &corev1.ServiceAccount{
		TypeMeta:         core("ServiceAccount"),
		ObjectMeta:       metadata("ServiceAccount", "packed", "robot"),
		ImagePullSecrets: []corev1.LocalObjectReference{{Name: "token"}},
	}
}

func custom(apiVersion, kind, namespace, name string) *unstructured.Unstructured {
	meta := metadata(kind, namespace, name)
	return &unstructured.Unstructured{Object: fields{
		"apiVersion": apiVersion,
		"kind":       kind,
		"metadata":   must(runtime.DefaultUnstructuredConverter.ToUnstructured(&meta)),
		"spec":       fields{"menu": menu},
	}}
}

// definition has the version in which kube-apiserver stores a CRD.
func definition() *unstructured.Unstructured {
	const apiVersion, kind = "apiextensions.k8s.io/v1beta1", "CustomResourceDefinition"
	object := custom(apiVersion, kind, "", "widgets.example.com")
	object.Object["spec"] = fields{
		"group":    "example.com",
		"scope":    "Namespaced",
		"names":    fields{"kind": "Widget", "plural": "widgets", "singular": "widget"},
		"versions": []any{fields{"name": "v1", "served": true, "storage": true}},
	}
	return object
}
