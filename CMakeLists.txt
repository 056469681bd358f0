cmake_minimum_required(VERSION 3.26)
project(gala_mpi LANGUAGES C)

option(GALA_MPI_WERROR "Treat compiler warnings as errors" OFF)
option(GALA_MPI_SANITIZE "Build with the address and undefined-behaviour sanitizers" OFF)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

set(THREADS_PREFER_PTHREAD_FLAG ON)
find_package(Threads REQUIRED)
find_package(Python 3.11 REQUIRED COMPONENTS Interpreter Development.SABIModule)
file(GLOB NATIVE_SOURCES CONFIGURE_DEPENDS src/*.c)
Python_add_library(_native MODULE USE_SABI 3.11 WITH_SOABI ${NATIVE_SOURCES})
set_target_properties(_native PROPERTIES C_STANDARD 11 C_STANDARD_REQUIRED ON C_EXTENSIONS OFF
                                         C_VISIBILITY_PRESET hidden)
target_link_libraries(_native PRIVATE Threads::Threads)
# Functions begin at a line of the cache: in the middle of one, `exchange` takes two fifths more time.
target_compile_options(_native PRIVATE -falign-functions=64)
# No contraction into fused operations: every instruction set gives the same result, to the bit. A square root that may
# set errno is no vector code.
target_compile_options(_native PRIVATE -Wall -Wextra -ffp-contract=off -fno-math-errno $<$<BOOL:${GALA_MPI_WERROR}>:-Werror>)
# Nor is a comparison that may trap.
set_source_files_properties(src/dense.c src/delta.c src/sparse.c PROPERTIES COMPILE_OPTIONS -fno-trapping-math)

include(CheckCCompilerFlag)
check_c_compiler_flag(-fopenmp-simd HAS_OPENMP_SIMD)
if(HAS_OPENMP_SIMD)
  target_compile_options(_native PRIVATE -fopenmp-simd)
endif()

if(GALA_MPI_SANITIZE)
  target_compile_options(_native PRIVATE -fsanitize=address,undefined -fno-omit-frame-pointer -O1 -g)
  target_link_options(_native PRIVATE -fsanitize=address,undefined)
else()
  # One kernel for each instruction set, chosen when the library is loaded. Its resolver runs too early for
  # the sanitizers.
  include(CheckCSourceCompiles)
  check_c_source_compiles("
    __attribute__((target_clones(\"default\", \"arch=x86-64-v3\", \"arch=x86-64-v4\"))) int f(int x) { return x; }
    int main(void) { return f(0); }" HAS_TARGET_CLONES)
  if(HAS_TARGET_CLONES)
    target_compile_definitions(_native PRIVATE HAS_TARGET_CLONES)
  endif()
endif()

install(TARGETS _native LIBRARY DESTINATION gala_mpi)
install(DIRECTORY jobs DESTINATION gala_mpi/templates)
