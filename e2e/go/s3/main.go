// Command s3 serves the S3 API where MinIO cannot be installed, with MinIO's command line:
//
//	minio server --address HOST:PORT DIRECTORY
//
// Each subdirectory is a bucket. Unlike MinIO, it keeps objects in memory and accepts any
// credentials.
package main

import (
	"log"
	"net/http"
	"os"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
)

func main() {
	if len(os.Args) != 5 || os.Args[1] != "server" || os.Args[2] != "--address" {
		log.Fatal("usage: minio server --address HOST:PORT DIRECTORY")
	}
	buckets, err := os.ReadDir(os.Args[4])
	if err != nil {
		log.Fatal(err)
	}
	backend := s3mem.New()
	for _, bucket := range buckets {
		if err := backend.CreateBucket(bucket.Name()); err != nil {
			log.Fatal(err)
		}
	}
	log.Fatal(http.ListenAndServe(os.Args[3], gofakes3.New(backend).Server()))
}
